-- Revision 2, for the earlier formats of revision 1 only. See earlier_formats.py.

DO $$
BEGIN
  IF EXISTS (SELECT FROM pg_attribute WHERE attrelid = 'pillarbox_state'::regclass AND attname = 'task_brokers') THEN
    RETURN;
  END IF;
  IF to_regclass('pillarbox_event_key') IS NULL THEN
    ALTER TABLE pillarbox_event ALTER COLUMN event_key TYPE VARCHAR(255) COLLATE "C";
    CREATE INDEX pillarbox_event_key ON pillarbox_event (event_key, id);
  END IF;
  UPDATE pillarbox_event
  SET
    headers = (headers::jsonb - 'amqpProperties') || jsonb_build_object(
      'celeryExchange', destination,
      'celeryOptions', '{"correlation_id":' || (headers::jsonb -> 'correlation_id')::text || ','
        || substr(headers::jsonb ->> 'amqpProperties', 2)
    ),
    destination = 'celery:__main__/'
      || CASE destination WHEN '' THEN routing_key ELSE COALESCE(headers::jsonb ->> 'celeryQueue', destination) END
  WHERE headers LIKE '%"amqpProperties":"%"task_":%' AND headers LIKE '%"correlation_id":%';
  UPDATE pillarbox_event
  SET destination = 'dramatiq:default/' || routing_key, routing_key = NULL
  WHERE destination = '' AND (
    payload LIKE '{"queue_name":%"actor_name":%' OR EXISTS (SELECT FROM pillarbox_state WHERE broker_type = 'dramatiq')
  );
  UPDATE pillarbox_hold
  SET mode = 'drain', due_at = since
  WHERE key_hash = -1 AND destination <> (SELECT e.destination FROM pillarbox_event e WHERE e.id = head_id AND e.more_destinations IS NULL);
  UPDATE pillarbox_state
  SET broker_type = NULL, broker_addresses = NULL, broker_namespace = NULL, broker_cluster_id = NULL,
    broker_version = NULL, broker_previous_ids = NULL
  WHERE broker_type IN ('celery', 'dramatiq');
  ALTER TABLE pillarbox_state ADD COLUMN task_brokers TEXT;
END $$;
