-- Revision 2, for the earlier formats of revision 1 only. See earlier_formats.py.

-- MySQL has conditions only in stored programs, so a prepared statement makes each change if it is needed.
SET @change = IF(
    EXISTS (
        SELECT 1 FROM information_schema.statistics
        WHERE table_schema = DATABASE() AND table_name = 'pillarbox_event' AND index_name = 'pillarbox_event_key'
    ),
    'DO 0',
    'ALTER TABLE pillarbox_event
        ADD INDEX pillarbox_event_key (event_key, id)'
);

PREPARE change_table FROM @change;

EXECUTE change_table;

SET @is_earlier = NOT EXISTS (
    SELECT 1 FROM information_schema.columns
    WHERE table_schema = DATABASE() AND table_name = 'pillarbox_state' AND column_name = 'task_brokers'
);

UPDATE pillarbox_event
SET
    headers = JSON_SET(
        JSON_REMOVE(headers, '$.amqpProperties'),
        '$.celeryExchange', destination,
        '$.celeryOptions', CONCAT(
            '{"correlation_id":', JSON_EXTRACT(headers, '$.correlation_id'), ',',
            SUBSTRING(JSON_UNQUOTE(JSON_EXTRACT(headers, '$.amqpProperties')), 2)
        )
    ),
    destination = CONCAT(
        'celery:__main__/',
        IF(destination = '', routing_key, COALESCE(JSON_UNQUOTE(JSON_EXTRACT(headers, '$.celeryQueue')), destination))
    )
WHERE @is_earlier AND headers LIKE '%"amqpProperties":"%"task_":%' AND headers LIKE '%"correlation_id":%';

UPDATE pillarbox_event
SET destination = CONCAT('dramatiq:default/', routing_key), routing_key = NULL
WHERE @is_earlier AND destination = '' AND (
    payload LIKE '{"queue_name":%"actor_name":%' OR EXISTS (SELECT 1 FROM pillarbox_state WHERE broker_type = 'dramatiq')
);

UPDATE pillarbox_hold
SET mode = 'drain', due_at = since
WHERE @is_earlier AND key_hash = -1
    AND destination <> (SELECT e.destination FROM pillarbox_event e WHERE e.id = head_id AND e.more_destinations IS NULL);

UPDATE pillarbox_state
SET broker_type = NULL, broker_addresses = NULL, broker_namespace = NULL, broker_cluster_id = NULL,
    broker_version = NULL, broker_previous_ids = NULL
WHERE @is_earlier AND broker_type IN ('celery', 'dramatiq');

-- This column shows that the script has finished, so it comes last.
SET @change = IF(
    EXISTS (
        SELECT 1 FROM information_schema.columns
        WHERE table_schema = DATABASE() AND table_name = 'pillarbox_state' AND column_name = 'task_brokers'
    ),
    'DO 0',
    'ALTER TABLE pillarbox_state
        ADD COLUMN task_brokers MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin AFTER broker_messages'
);

PREPARE change_table FROM @change;

EXECUTE change_table;

DEALLOCATE PREPARE change_table;
