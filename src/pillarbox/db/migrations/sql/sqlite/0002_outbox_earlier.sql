-- Revision 2, for the earlier formats of revision 1 only. See earlier_formats.py.

CREATE INDEX IF NOT EXISTS pillarbox_event_key ON pillarbox_event (event_key, id);

UPDATE pillarbox_event
SET
    headers = json_set(
        json_remove(headers, '$.amqpProperties'),
        '$.celeryExchange', destination,
        '$.celeryOptions', '{"correlation_id":' || json_quote(json_extract(headers, '$.correlation_id')) || ','
            || substr(json_extract(headers, '$.amqpProperties'), 2)
    ),
    destination = 'celery:__main__/'
        || CASE destination WHEN '' THEN routing_key ELSE COALESCE(json_extract(headers, '$.celeryQueue'), destination) END
WHERE NOT EXISTS (SELECT 1 FROM pragma_table_info('pillarbox_state') WHERE name = 'task_brokers')
    AND headers LIKE '%"amqpProperties":"%"task_":%' AND headers LIKE '%"correlation_id":%';

UPDATE pillarbox_event
SET destination = 'dramatiq:default/' || routing_key, routing_key = NULL
WHERE NOT EXISTS (SELECT 1 FROM pragma_table_info('pillarbox_state') WHERE name = 'task_brokers')
    AND destination = '' AND (
        CAST(payload AS TEXT) LIKE '{"queue_name":%"actor_name":%'
        OR EXISTS (SELECT 1 FROM pillarbox_state WHERE broker_type = 'dramatiq')
    );

UPDATE pillarbox_hold
SET mode = 'drain', due_at = since
WHERE NOT EXISTS (SELECT 1 FROM pragma_table_info('pillarbox_state') WHERE name = 'task_brokers')
    AND key_hash = -1
    AND destination <> (SELECT e.destination FROM pillarbox_event e WHERE e.id = head_id AND e.more_destinations IS NULL);

UPDATE pillarbox_state
SET broker_type = NULL, broker_addresses = NULL, broker_namespace = NULL, broker_cluster_id = NULL,
    broker_version = NULL, broker_previous_ids = NULL
WHERE NOT EXISTS (SELECT 1 FROM pragma_table_info('pillarbox_state') WHERE name = 'task_brokers')
    AND broker_type IN ('celery', 'dramatiq');

-- SQLite has no conditional DDL, so this copies each table that may differ. The NATURAL LEFT JOIN supplies a column
-- that the table lacks, and otherwise changes nothing. The pragma keeps views and foreign keys on the original name.
PRAGMA legacy_alter_table = ON;

ALTER TABLE pillarbox_state RENAME TO pillarbox_earlier;

CREATE TABLE pillarbox_state (
    singleton SMALLINT NOT NULL,
    broker_type TEXT,
    broker_addresses TEXT,
    broker_namespace TEXT,
    broker_cluster_id TEXT,
    broker_version TEXT,
    broker_previous_ids TEXT,
    broker_database TEXT,
    broker_messages BIGINT,
    task_brokers TEXT,
    orphan_scan_id BIGINT,
    retention_seconds DOUBLE,
    pruning_error TEXT,
    last_run_at DATETIME,
    run_interval_seconds DOUBLE,
    debezium_connector VARCHAR(63),
    debezium_waited_at DATETIME,
    PRIMARY KEY (singleton)
);

INSERT INTO pillarbox_state
SELECT singleton, broker_type, broker_addresses, broker_namespace, broker_cluster_id, broker_version,
    broker_previous_ids, broker_database, broker_messages, task_brokers, orphan_scan_id, retention_seconds,
    pruning_error, last_run_at, run_interval_seconds, debezium_connector, debezium_waited_at
FROM pillarbox_earlier NATURAL LEFT JOIN (SELECT NULL AS task_brokers);

DROP TABLE pillarbox_earlier;

PRAGMA legacy_alter_table = OFF;
