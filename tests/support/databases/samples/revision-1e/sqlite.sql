BEGIN;
CREATE TABLE IF NOT EXISTS pillarbox_revision (
    revision SMALLINT NOT NULL,
    PRIMARY KEY (revision)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS pillarbox_event (
    id INTEGER NOT NULL PRIMARY KEY AUTOINCREMENT,
    event_id VARCHAR(36) NOT NULL,
    event_type VARCHAR(255) NOT NULL,
    schema_version INTEGER NOT NULL,
    aggregate_type VARCHAR(255),
    aggregate_id VARCHAR(255),
    event_key VARCHAR(255),
    destination VARCHAR(255) NOT NULL,
    routing_key VARCHAR(255),
    more_destinations TEXT,
    headers TEXT,
    content_type VARCHAR(255) NOT NULL,
    payload BLOB NOT NULL,
    occurred_at DATETIME NOT NULL,
    recorded_at DATETIME NOT NULL,
    CONSTRAINT pillarbox_event_event_id UNIQUE (event_id),
    CHECK (
        typeof(event_id) = 'text' AND typeof(schema_version) = 'integer' AND typeof(payload) = 'blob'
        AND occurred_at GLOB '[0-9][0-9][0-9][0-9]-*' AND date(occurred_at) IS NOT NULL
        AND recorded_at GLOB '[0-9][0-9][0-9][0-9]-*' AND date(recorded_at) IS NOT NULL
    )
);
CREATE INDEX IF NOT EXISTS pillarbox_event_key ON pillarbox_event (event_key, id);
CREATE TABLE IF NOT EXISTS pillarbox_ready (
    partition_no SMALLINT NOT NULL,
    id INTEGER NOT NULL,
    destination_no SMALLINT NOT NULL,
    key_hash BIGINT NOT NULL,
    isolated_attempts SMALLINT DEFAULT '0' NOT NULL,
    attempts SMALLINT DEFAULT '0' NOT NULL,
    PRIMARY KEY (partition_no, id, destination_no)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS pillarbox_parked (
    partition_no SMALLINT NOT NULL,
    key_hash BIGINT NOT NULL,
    id INTEGER NOT NULL,
    destination_no SMALLINT NOT NULL,
    state VARCHAR(16) NOT NULL,
    due_at DATETIME,
    attempts SMALLINT NOT NULL,
    cause VARCHAR(32),
    error TEXT NOT NULL,
    error_at DATETIME NOT NULL,
    isolated_attempts SMALLINT DEFAULT '0' NOT NULL,
    destination_hash BIGINT DEFAULT '0' NOT NULL,
    PRIMARY KEY (partition_no, key_hash, id, destination_no)
) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS pillarbox_parked_due ON pillarbox_parked (state, due_at, partition_no, id);
CREATE INDEX IF NOT EXISTS pillarbox_parked_state ON pillarbox_parked (state, id);
CREATE TABLE IF NOT EXISTS pillarbox_partition (
    partition_no SMALLINT NOT NULL,
    owner VARCHAR(64) DEFAULT '' NOT NULL,
    token BIGINT DEFAULT '0' NOT NULL,
    nonce BIGINT DEFAULT '0' NOT NULL,
    leased_until DATETIME DEFAULT '1970-01-01 00:00:00' NOT NULL,
    lease_ms INTEGER DEFAULT '0' NOT NULL,
    low_watermark BIGINT DEFAULT '0' NOT NULL,
    in_flight_max_id BIGINT DEFAULT '0' NOT NULL,
    recovery_max_id BIGINT DEFAULT '0' NOT NULL,
    crashes SMALLINT DEFAULT '0' NOT NULL,
    PRIMARY KEY (partition_no)
);
CREATE TABLE IF NOT EXISTS pillarbox_hold (
    partition_no SMALLINT NOT NULL,
    key_hash BIGINT NOT NULL,
    destination_hash BIGINT NOT NULL,
    mode VARCHAR(16) NOT NULL,
    head_id BIGINT NOT NULL,
    due_at DATETIME,
    since DATETIME NOT NULL,
    destination VARCHAR(255) NOT NULL,
    reason TEXT NOT NULL,
    cause VARCHAR(32),
    PRIMARY KEY (partition_no, key_hash, destination_hash)
) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS pillarbox_hold_mode ON pillarbox_hold (mode, partition_no);
CREATE TABLE IF NOT EXISTS pillarbox_relay (
    relay_id VARCHAR(64) NOT NULL,
    alive_until DATETIME NOT NULL,
    lease_ms INTEGER NOT NULL,
    session_lock BIGINT,
    role VARCHAR(16) DEFAULT 'standalone' NOT NULL,
    has_published BOOLEAN,
    wants_partitions BOOLEAN NOT NULL,
    version VARCHAR(64) NOT NULL,
    host VARCHAR(255) NOT NULL,
    started_at DATETIME NOT NULL,
    state VARCHAR(32),
    state_since DATETIME,
    reason TEXT,
    cause VARCHAR(32),
    PRIMARY KEY (relay_id)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS pillarbox_stats (
    period_start DATETIME NOT NULL,
    destination VARCHAR(255) NOT NULL,
    waiting BIGINT NOT NULL,
    oldest_ms BIGINT NOT NULL,
    sent BIGINT NOT NULL,
    dead BIGINT NOT NULL,
    PRIMARY KEY (period_start, destination)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS pillarbox_attempt (
    id INTEGER NOT NULL,
    destination_no SMALLINT NOT NULL,
    attempted_at DATETIME NOT NULL,
    relay VARCHAR(64) NOT NULL,
    outcome VARCHAR(16) NOT NULL,
    error TEXT NOT NULL,
    PRIMARY KEY (id, destination_no, attempted_at)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS pillarbox_incident (
    incident_id VARCHAR(64) NOT NULL,
    kind VARCHAR(32) NOT NULL,
    reported_at DATETIME NOT NULL,
    reported_by VARCHAR(255) NOT NULL,
    detail TEXT NOT NULL,
    first_id BIGINT NOT NULL,
    last_id BIGINT NOT NULL,
    events BIGINT NOT NULL,
    affected_since DATETIME,
    PRIMARY KEY (incident_id)
) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS pillarbox_incident_kind ON pillarbox_incident (kind, reported_at);
CREATE TABLE IF NOT EXISTS pillarbox_receipt (
    id INTEGER NOT NULL,
    destination_no SMALLINT NOT NULL,
    sent_at DATETIME NOT NULL,
    relay VARCHAR(64) NOT NULL,
    token BIGINT NOT NULL,
    broker_partition INTEGER,
    broker_offset BIGINT,
    PRIMARY KEY (id, destination_no)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS pillarbox_repair (
    seq INTEGER NOT NULL,
    id INTEGER NOT NULL,
    destination_no SMALLINT NOT NULL,
    action VARCHAR(16) NOT NULL,
    acted_at DATETIME NOT NULL,
    acted_by VARCHAR(255) NOT NULL,
    reason TEXT NOT NULL,
    attempts SMALLINT NOT NULL,
    cause VARCHAR(32),
    error TEXT NOT NULL,
    PRIMARY KEY (seq)
);
CREATE INDEX IF NOT EXISTS pillarbox_repair_event ON pillarbox_repair (id, destination_no);
CREATE TABLE IF NOT EXISTS pillarbox_audit (
    action_id VARCHAR(64) NOT NULL,
    action VARCHAR(32) NOT NULL,
    acted_at DATETIME NOT NULL,
    acted_by VARCHAR(255) NOT NULL,
    subject VARCHAR(255) NOT NULL,
    reason TEXT NOT NULL,
    affected BIGINT DEFAULT '0' NOT NULL,
    outcome VARCHAR(32) DEFAULT 'done' NOT NULL,
    detail TEXT,
    request_id VARCHAR(32),
    event_id VARCHAR(100),
    cause VARCHAR(32),
    retired_name VARCHAR(255),
    PRIMARY KEY (action_id)
) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS pillarbox_audit_action ON pillarbox_audit (action, acted_at);
CREATE INDEX IF NOT EXISTS pillarbox_audit_time ON pillarbox_audit (acted_at);
CREATE TABLE IF NOT EXISTS pillarbox_state (
    singleton SMALLINT NOT NULL,
    broker_type TEXT,
    broker_addresses TEXT,
    broker_namespace TEXT,
    broker_cluster_id TEXT,
    broker_version TEXT,
    broker_previous_ids TEXT,
    broker_database TEXT,
    broker_messages BIGINT,
    orphan_scan_id BIGINT,
    retention_seconds DOUBLE,
    pruning_error TEXT,
    last_run_at DATETIME,
    run_interval_seconds DOUBLE,
    debezium_connector VARCHAR(63),
    debezium_waited_at DATETIME,
    PRIMARY KEY (singleton)
);
CREATE TABLE IF NOT EXISTS pillarbox_meta (
    singleton SMALLINT NOT NULL,
    schema_version INTEGER NOT NULL,
    partitions SMALLINT NOT NULL,
    hash_name VARCHAR(32) NOT NULL,
    mode VARCHAR(16) NOT NULL,
    PRIMARY KEY (singleton)
);
CREATE TABLE IF NOT EXISTS pillarbox_broker_partition (
    id INTEGER NOT NULL,
    topic VARCHAR(255) NOT NULL,
    partition_no SMALLINT NOT NULL,
    first_offset BIGINT DEFAULT '0' NOT NULL,
    next_offset BIGINT DEFAULT '0' NOT NULL,
    awaits_consumer BOOLEAN DEFAULT 1 NOT NULL,
    PRIMARY KEY (id),
    CONSTRAINT pillarbox_broker_partition_topic UNIQUE (topic, partition_no)
);
CREATE TABLE IF NOT EXISTS pillarbox_broker_message (
    partition_id BIGINT NOT NULL,
    message_offset BIGINT NOT NULL,
    message_key TEXT NOT NULL,
    headers TEXT NOT NULL,
    payload BLOB NOT NULL,
    published_at DATETIME NOT NULL,
    PRIMARY KEY (partition_id, message_offset)
);
CREATE TABLE IF NOT EXISTS pillarbox_broker_offset (
    partition_id BIGINT NOT NULL,
    consumer VARCHAR(100) NOT NULL,
    next_offset BIGINT NOT NULL,
    owner VARCHAR(64) NOT NULL,
    PRIMARY KEY (partition_id, consumer)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS pillarbox_broker_member (
    consumer VARCHAR(100) NOT NULL,
    member_id VARCHAR(64) NOT NULL,
    topics TEXT NOT NULL,
    lease_ms INTEGER NOT NULL,
    renewed_at DATETIME NOT NULL,
    PRIMARY KEY (consumer, member_id)
) WITHOUT ROWID;
INSERT INTO pillarbox_meta (singleton, schema_version, partitions, hash_name, mode)
SELECT 1, 1, 16, 'sha256-60', 'polling' FROM (SELECT 1 AS singleton) AS single_row
WHERE NOT EXISTS (SELECT 1 FROM pillarbox_meta);
INSERT INTO pillarbox_partition (partition_no)
SELECT partition_no FROM (
    SELECT 0 AS partition_no UNION SELECT 1 UNION SELECT 2 UNION SELECT 3 UNION SELECT 4 UNION SELECT 5
    UNION SELECT 6 UNION SELECT 7 UNION SELECT 8 UNION SELECT 9 UNION SELECT 10 UNION SELECT 11
    UNION SELECT 12 UNION SELECT 13 UNION SELECT 14 UNION SELECT 15
) AS numbers
WHERE NOT EXISTS (SELECT 1 FROM pillarbox_partition);
INSERT INTO pillarbox_revision (revision) VALUES (1);
CREATE TABLE IF NOT EXISTS pillarbox_inbox_revision (
    revision SMALLINT NOT NULL,
    PRIMARY KEY (revision)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS pillarbox_inbox_event (
    consumer VARCHAR(100) NOT NULL,
    event_id VARCHAR(100) NOT NULL,
    applied_at DATETIME,
    PRIMARY KEY (consumer, event_id)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS pillarbox_inbox_hold (
    key_hash BIGINT NOT NULL,
    consumer VARCHAR(100) NOT NULL,
    source VARCHAR(255) NOT NULL,
    due_at DATETIME,
    scheduled_at DATETIME NOT NULL,
    claim VARCHAR(32) NOT NULL,
    crashes SMALLINT NOT NULL,
    missing_handler VARCHAR(255),
    is_retry BOOLEAN DEFAULT 0 NOT NULL,
    is_shared BOOLEAN DEFAULT 0 NOT NULL,
    since DATETIME NOT NULL,
    PRIMARY KEY (key_hash, consumer)
) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS pillarbox_inbox_hold_due ON pillarbox_inbox_hold (consumer, is_retry, due_at);
CREATE TABLE IF NOT EXISTS pillarbox_inbox_parked (
    key_hash BIGINT NOT NULL,
    consumer VARCHAR(100) NOT NULL,
    key_position BIGINT NOT NULL,
    event_id VARCHAR(100) NOT NULL,
    state VARCHAR(16) NOT NULL,
    parked_at DATETIME NOT NULL,
    size INTEGER NOT NULL,
    source VARCHAR(255) NOT NULL,
    origin VARCHAR(255) NOT NULL,
    event_type VARCHAR(255),
    aggregate_type VARCHAR(255),
    aggregate_id VARCHAR(255),
    attempts SMALLINT NOT NULL,
    failed_at DATETIME,
    cause VARCHAR(32),
    error TEXT NOT NULL,
    traceback TEXT NOT NULL,
    fingerprint BIGINT,
    min_delay INTEGER,
    regular_retry_at DATETIME,
    conflicting_since DATETIME,
    succeeded_handlers TEXT,
    message_key TEXT NOT NULL,
    headers TEXT NOT NULL,
    payload BLOB NOT NULL,
    PRIMARY KEY (key_hash, consumer, key_position),
    CONSTRAINT pillarbox_inbox_parked_event UNIQUE (event_id, consumer)
);
CREATE INDEX IF NOT EXISTS pillarbox_inbox_parked_similar ON pillarbox_inbox_parked (fingerprint, consumer, min_delay, failed_at, attempts);
CREATE INDEX IF NOT EXISTS pillarbox_inbox_parked_state ON pillarbox_inbox_parked (state, consumer, parked_at, size, key_hash);
CREATE TABLE IF NOT EXISTS pillarbox_inbox_repair (
    seq INTEGER NOT NULL,
    consumer VARCHAR(100) NOT NULL,
    event_id VARCHAR(100) NOT NULL,
    action VARCHAR(16) NOT NULL,
    acted_at DATETIME NOT NULL,
    acted_by VARCHAR(255) NOT NULL,
    reason TEXT NOT NULL,
    attempts SMALLINT NOT NULL,
    error TEXT NOT NULL,
    new_event_id VARCHAR(100),
    PRIMARY KEY (seq)
);
CREATE INDEX IF NOT EXISTS pillarbox_inbox_repair_event ON pillarbox_inbox_repair (event_id);
CREATE INDEX IF NOT EXISTS pillarbox_inbox_repair_time ON pillarbox_inbox_repair (acted_at);
CREATE TABLE IF NOT EXISTS pillarbox_inbox_erasure (
    event_id VARCHAR(100) NOT NULL,
    erased_at DATETIME NOT NULL,
    PRIMARY KEY (event_id)
) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS pillarbox_inbox_erasure_time ON pillarbox_inbox_erasure (erased_at);
CREATE TABLE IF NOT EXISTS pillarbox_inbox_consumer (
    consumer VARCHAR(100) NOT NULL,
    instance VARCHAR(100) NOT NULL,
    seen_at DATETIME NOT NULL,
    report TEXT NOT NULL,
    PRIMARY KEY (consumer, instance)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS pillarbox_inbox_subscription (
    consumer VARCHAR(100) NOT NULL,
    source VARCHAR(255) NOT NULL,
    log_name VARCHAR(100) NOT NULL,
    next_offset BIGINT NOT NULL,
    PRIMARY KEY (consumer, source, log_name)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS pillarbox_inbox_pruning (
    consumer VARCHAR(100) NOT NULL,
    due_at DATETIME NOT NULL,
    after_event_id VARCHAR(100) NOT NULL,
    succeeded_at DATETIME,
    problem TEXT NOT NULL,
    PRIMARY KEY (consumer)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS pillarbox_inbox_event_type (
    consumer VARCHAR(100) NOT NULL,
    event_type VARCHAR(255) NOT NULL,
    had_handler BOOLEAN NOT NULL,
    missing_since DATETIME,
    PRIMARY KEY (consumer, event_type)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS pillarbox_inbox_lease (
    consumer VARCHAR(100) NOT NULL,
    queue VARCHAR(600) NOT NULL,
    claim VARCHAR(32) NOT NULL,
    leased_until DATETIME NOT NULL,
    lease_ms INTEGER NOT NULL,
    PRIMARY KEY (consumer, queue)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS pillarbox_inbox_effect (
    effect_id VARCHAR(36) NOT NULL,
    consumer VARCHAR(100) NOT NULL,
    event_id VARCHAR(100) NOT NULL,
    step VARCHAR(100) NOT NULL,
    state VARCHAR(16) NOT NULL,
    attempts INTEGER NOT NULL,
    claim VARCHAR(32) NOT NULL,
    started_at DATETIME NOT NULL,
    finished_at DATETIME,
    answer TEXT,
    refusal TEXT,
    error TEXT,
    PRIMARY KEY (effect_id)
);
CREATE INDEX IF NOT EXISTS pillarbox_inbox_effect_event ON pillarbox_inbox_effect (event_id);
CREATE INDEX IF NOT EXISTS pillarbox_inbox_effect_state ON pillarbox_inbox_effect (state, started_at);
CREATE TABLE IF NOT EXISTS pillarbox_inbox_audit (
    action_id VARCHAR(64) NOT NULL,
    action VARCHAR(32) NOT NULL,
    acted_at DATETIME NOT NULL,
    acted_by VARCHAR(255) NOT NULL,
    subject VARCHAR(255) NOT NULL,
    reason TEXT NOT NULL,
    affected BIGINT DEFAULT '0' NOT NULL,
    forced BOOLEAN DEFAULT 0 NOT NULL,
    effect_id VARCHAR(36),
    previous_state VARCHAR(16),
    verdict VARCHAR(16),
    error TEXT,
    outcome VARCHAR(32) DEFAULT 'done' NOT NULL,
    detail TEXT,
    request_id VARCHAR(32),
    event_id VARCHAR(100),
    cause VARCHAR(32),
    retired_name VARCHAR(255),
    PRIMARY KEY (action_id)
) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS pillarbox_inbox_audit_action ON pillarbox_inbox_audit (action, acted_at);
CREATE INDEX IF NOT EXISTS pillarbox_inbox_audit_effect ON pillarbox_inbox_audit (effect_id);
CREATE INDEX IF NOT EXISTS pillarbox_inbox_audit_time ON pillarbox_inbox_audit (acted_at);
INSERT INTO pillarbox_inbox_revision (revision) VALUES (1);
COMMIT;
CREATE TABLE reserved (n INTEGER);
BEGIN;
DELETE FROM pillarbox_attempt;
INSERT INTO pillarbox_attempt VALUES
(9, 0, '2027-01-05 04:59:17.560041', 'vm-14180-b5835a4e12', 'rejected', 'the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.');
DELETE FROM pillarbox_broker_message;
INSERT INTO pillarbox_broker_message VALUES
(4, 0, '"0"', '{"id":"01a2e437-4186-766f-bdb1-d379abc9b298","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:16.230481Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a307d', '2027-01-05 04:59:17.548000'),
(4, 1, '"0"', '{"id":"01a2e437-418a-7175-9094-5d283437143d","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:16.234466Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a337d', '2027-01-05 04:59:17.548000'),
(4, 2, '"0"', '{"id":"01a2e437-418c-7140-9877-2920b9d448c8","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:16.236057Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a367d', '2027-01-05 04:59:17.548000'),
(15, 0, '"1"', '{"id":"01a2e437-4189-71d9-81d1-476042d0be17","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:16.233091Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', X'7b226e223a317d', '2027-01-05 04:59:17.548000'),
(15, 1, '"2"', '{"id":"01a2e437-4189-71d9-81d1-476042d0be30","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:16.233872Z","contentType":"application/json","aggregateType":"order","aggregateId":"2"}', X'7b226e223a327d', '2027-01-05 04:59:17.548000'),
(15, 2, '"1"', '{"id":"01a2e437-418a-7175-9094-5d2834371509","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:16.234998Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', X'7b226e223a347d', '2027-01-05 04:59:17.548000'),
(15, 3, '"2"', '{"id":"01a2e437-418b-7517-b4a3-9d6b73a4edb5","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:16.235546Z","contentType":"application/json","aggregateType":"order","aggregateId":"2"}', X'7b226e223a357d', '2027-01-05 04:59:17.548000'),
(15, 4, '"1"', '{"id":"01a2e437-418c-7140-9877-2920b9d4497a","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:16.236665Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', X'7b226e223a377d', '2027-01-05 04:59:17.548000');
DELETE FROM pillarbox_broker_offset;
INSERT INTO pillarbox_broker_offset VALUES
(1, 'billing', 0, '37fb67a7b0cbb713d3fff373'),
(1, 'stock', 0, 'd9d922fa9b6fc16fc40ca99a'),
(2, 'billing', 0, '37fb67a7b0cbb713d3fff373'),
(2, 'stock', 0, 'd9d922fa9b6fc16fc40ca99a'),
(3, 'billing', 0, '37fb67a7b0cbb713d3fff373'),
(3, 'stock', 0, 'd9d922fa9b6fc16fc40ca99a'),
(4, 'billing', 3, '37fb67a7b0cbb713d3fff373'),
(4, 'stock', 3, 'd9d922fa9b6fc16fc40ca99a'),
(5, 'billing', 0, '37fb67a7b0cbb713d3fff373'),
(5, 'stock', 0, 'd9d922fa9b6fc16fc40ca99a'),
(6, 'billing', 0, '37fb67a7b0cbb713d3fff373'),
(6, 'stock', 0, 'd9d922fa9b6fc16fc40ca99a'),
(7, 'billing', 0, '37fb67a7b0cbb713d3fff373'),
(7, 'stock', 0, 'd9d922fa9b6fc16fc40ca99a'),
(8, 'billing', 0, '37fb67a7b0cbb713d3fff373'),
(8, 'stock', 0, 'd9d922fa9b6fc16fc40ca99a'),
(9, 'billing', 0, '37fb67a7b0cbb713d3fff373'),
(9, 'stock', 0, 'd9d922fa9b6fc16fc40ca99a'),
(10, 'billing', 0, '37fb67a7b0cbb713d3fff373'),
(10, 'stock', 0, 'd9d922fa9b6fc16fc40ca99a'),
(11, 'billing', 0, '37fb67a7b0cbb713d3fff373'),
(11, 'stock', 0, 'd9d922fa9b6fc16fc40ca99a'),
(12, 'billing', 0, '37fb67a7b0cbb713d3fff373'),
(12, 'stock', 0, 'd9d922fa9b6fc16fc40ca99a'),
(13, 'billing', 0, '37fb67a7b0cbb713d3fff373'),
(13, 'stock', 0, 'd9d922fa9b6fc16fc40ca99a'),
(14, 'billing', 0, '37fb67a7b0cbb713d3fff373'),
(14, 'stock', 0, 'd9d922fa9b6fc16fc40ca99a'),
(15, 'billing', 5, '37fb67a7b0cbb713d3fff373'),
(15, 'stock', 5, 'd9d922fa9b6fc16fc40ca99a'),
(16, 'billing', 0, '37fb67a7b0cbb713d3fff373'),
(16, 'stock', 0, 'd9d922fa9b6fc16fc40ca99a');
DELETE FROM pillarbox_broker_partition;
INSERT INTO pillarbox_broker_partition VALUES
(1, 'orders', 0, 0, 0, 0),
(2, 'orders', 1, 0, 0, 0),
(3, 'orders', 2, 0, 0, 0),
(4, 'orders', 3, 0, 3, 0),
(5, 'orders', 4, 0, 0, 0),
(6, 'orders', 5, 0, 0, 0),
(7, 'orders', 6, 0, 0, 0),
(8, 'orders', 7, 0, 0, 0),
(9, 'orders', 8, 0, 0, 0),
(10, 'orders', 9, 0, 0, 0),
(11, 'orders', 10, 0, 0, 0),
(12, 'orders', 11, 0, 0, 0),
(13, 'orders', 12, 0, 0, 0),
(14, 'orders', 13, 0, 0, 0),
(15, 'orders', 14, 0, 5, 0),
(16, 'orders', 15, 0, 0, 0);
DELETE FROM pillarbox_event;
INSERT INTO pillarbox_event VALUES
(1, '01a2e437-4186-766f-bdb1-d379abc9b298', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a307d', '2027-01-05 04:59:16.230481', '2027-01-05 04:59:16.232'),
(2, '01a2e437-4189-71d9-81d1-476042d0be17', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a317d', '2027-01-05 04:59:16.233091', '2027-01-05 04:59:16.233'),
(3, '01a2e437-4189-71d9-81d1-476042d0be30', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a327d', '2027-01-05 04:59:16.233872', '2027-01-05 04:59:16.234'),
(4, '01a2e437-418a-7175-9094-5d283437143d', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a337d', '2027-01-05 04:59:16.234466', '2027-01-05 04:59:16.234'),
(5, '01a2e437-418a-7175-9094-5d2834371509', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a347d', '2027-01-05 04:59:16.234998', '2027-01-05 04:59:16.235'),
(6, '01a2e437-418b-7517-b4a3-9d6b73a4edb5', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a357d', '2027-01-05 04:59:16.235546', '2027-01-05 04:59:16.235'),
(7, '01a2e437-418c-7140-9877-2920b9d448c8', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a367d', '2027-01-05 04:59:16.236057', '2027-01-05 04:59:16.236'),
(8, '01a2e437-418c-7140-9877-2920b9d4497a', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a377d', '2027-01-05 04:59:16.236665', '2027-01-05 04:59:16.236'),
(9, '01a2e437-418d-716b-bee9-54238076eefa', 'order.placed', 1, 'order', '10', '10', 'orders', NULL, NULL, '{', 'application/json', X'7b226e223a31307d', '2027-01-05 04:59:16.237344', '2027-01-05 04:59:16.237'),
(10, '01a2e437-418e-764a-87e5-5df4e77b4ad4', 'order.placed', 1, 'order', '10', '10', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a31317d', '2027-01-05 04:59:16.238243', '2027-01-05 04:59:16.238'),
(11, '01a2e437-507e-7457-b851-d379b1d79339', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a387d', '2027-01-05 04:59:20.062877', '2027-01-05 04:59:20.063'),
(12, '01a2e437-5080-7549-99d8-557640366c58', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a397d', '2027-01-05 04:59:20.064167', '2027-01-05 04:59:20.064'),
(13, '01a2e437-5080-7549-99d8-557640366ce2', 'order.placed', 1, 'order', '12', '12', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a31327d', '2027-01-05 04:59:20.064817', '2027-01-05 04:59:20.064'),
(14, '01a2e437-5087-77cb-97fb-7c00c48581a4', 'shop.bill', 1, NULL, NULL, NULL, '', 'celery', NULL, '{"amqpProperties":"{\"content_encoding\":\"utf-8\",\"priority\":5,\"reply_to\":\"1c23603e-76c2-3dfb-be21-ea0dfbd31da3\",\"headers\":{\"lang\":\"py\",\"task\":\"shop.bill\",\"id\":\"bill-1\",\"shadow\":null,\"eta\":null,\"expires\":null,\"group\":null,\"group_index\":null,\"retries\":0,\"timelimit\":[null,null],\"root_id\":\"bill-1\",\"parent_id\":null,\"argsrepr\":\"(''the \\\"first\\\" 订单'',)\",\"kwargsrepr\":\"{}\",\"origin\":\"gen14174@vm\",\"ignore_result\":null,\"replaced_task_nesting\":0,\"stamped_headers\":null,\"stamps\":{}}}","correlation_id":"bill-1","celeryQueue":"celery"}', 'application/json', X'5b5b22746865205c2266697273745c22205c75386261325c7535333535225d2c207b7d2c207b2263616c6c6261636b73223a206e756c6c2c20226572726261636b73223a206e756c6c2c2022636861696e223a206e756c6c2c202263686f7264223a206e756c6c7d5d', '2027-01-05 04:59:20.079917', '2027-01-05 04:59:20.080'),
(15, '01a2e437-5090-77fa-8a9c-92d56a4688c4', 'shop.mail', 1, NULL, NULL, NULL, 'news', 'mail', NULL, '{"amqpProperties":"{\"content_encoding\":\"utf-8\",\"reply_to\":\"1c23603e-76c2-3dfb-be21-ea0dfbd31da3\",\"headers\":{\"lang\":\"py\",\"task\":\"shop.mail\",\"id\":\"mail-2\",\"shadow\":null,\"eta\":null,\"expires\":null,\"group\":null,\"group_index\":null,\"retries\":0,\"timelimit\":[null,null],\"root_id\":\"mail-2\",\"parent_id\":null,\"argsrepr\":\"(2,)\",\"kwargsrepr\":\"{}\",\"origin\":\"gen14174@vm\",\"ignore_result\":null,\"replaced_task_nesting\":0,\"stamped_headers\":null,\"stamps\":{}}}","correlation_id":"mail-2","celeryQueue":"mail"}', 'application/json', X'5b5b325d2c207b7d2c207b2263616c6c6261636b73223a206e756c6c2c20226572726261636b73223a206e756c6c2c2022636861696e223a206e756c6c2c202263686f7264223a206e756c6c7d5d', '2027-01-05 04:59:20.081221', '2027-01-05 04:59:20.081'),
(16, 'c0c18e6b-640c-4655-bba2-e120cfc5ddce', 'ship', 1, NULL, NULL, NULL, '', 'shipping', NULL, NULL, 'application/json', X'7b2271756575655f6e616d65223a227368697070696e67222c226163746f725f6e616d65223a2273686970222c2261726773223a5b335d2c226b7761726773223a7b7d2c226f7074696f6e73223a7b7d2c226d6573736167655f6964223a2263306331386536622d363430632d343635352d626261322d653132306366633564646365222c226d6573736167655f74696d657374616d70223a313739393132353136303038317d', '2027-01-05 04:59:20.081432', '2027-01-05 04:59:20.082');
DELETE FROM pillarbox_hold;
INSERT INTO pillarbox_hold VALUES
(10, 334477765055357002, 126497359735365774, 'dead', 9, NULL, '2027-01-05 04:59:17.560', 'orders', 'permanent: the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.', NULL);
DELETE FROM pillarbox_inbox_consumer;
INSERT INTO pillarbox_inbox_consumer VALUES
('billing', 'vm-14180-91fddb', '2027-01-05 04:59:19.597', '{"broker":"database","sources":["orders"],"unused_sources":[],"event_types":["order.placed"],"all_atomic":false,"any_atomic":false,"may_drop":false,"borrows_without_transaction":false,"uptime":2.463303529000086,"stopped":true,"interval":null,"paused":false,"confirmed_pause":"","problem":"","problem_seconds":0.46312251200004084,"rate":2.4357534219242334,"retried":0,"duplicates":0,"buffered":0,"lag":0.0,"handling":"","handling_source":"","handling_seconds":0.0,"time_limited":null,"handler_timeout":null,"workers":null,"free_workers":0,"max_parked":100000,"max_parked_bytes":1073741824,"since_applied":1.4617267580000544,"history":[[19,6,1]],"queues":{},"competing":false,"dropped_types":{},"ignored":[]}'),
('stock', 'vm-14180-4dfc97', '2027-01-05 04:59:19.653', '{"broker":"database","sources":["orders"],"unused_sources":[],"event_types":["order.placed"],"all_atomic":true,"any_atomic":true,"may_drop":false,"borrows_without_transaction":false,"uptime":2.5199724599999627,"stopped":true,"interval":null,"paused":false,"confirmed_pause":"","problem":"","problem_seconds":0.05646036999996795,"rate":2.3809784016449487,"retried":1,"duplicates":0,"buffered":0,"lag":0.0,"handling":"","handling_source":"","handling_seconds":0.0,"time_limited":null,"handler_timeout":null,"workers":null,"free_workers":0,"max_parked":100000,"max_parked_bytes":1073741824,"since_applied":1.5181871280000223,"history":[[19,6,1]],"queues":{},"competing":false,"dropped_types":{},"ignored":[]}');
DELETE FROM pillarbox_inbox_effect;
INSERT INTO pillarbox_inbox_effect VALUES
('e1ed4606-db1f-5759-9bcc-449c1ba2fe7d', 'billing', '01a2e437-4186-766f-bdb1-d379abc9b298', 'charge', 'done', 1, '4ae2d73212cf6f47cf8623059c85d249', '2027-01-05 04:59:17.692', '2027-01-05 04:59:17.694', '{"charge":0}', NULL, NULL),
('ef388e14-f3df-5c48-8fce-93fa6eb08004', 'billing', '01a2e437-4189-71d9-81d1-476042d0be17', 'charge', 'done', 1, '0820f1f029c46d7257cf942ac5468bc9', '2027-01-05 04:59:17.703', '2027-01-05 04:59:17.704', '{"charge":1}', NULL, NULL),
('afdc7c94-7e5a-5036-ae2b-8de3d038d5f8', 'billing', '01a2e437-4189-71d9-81d1-476042d0be30', 'charge', 'done', 1, 'deec90cdf38b17ec3b1c0ed58e115294', '2027-01-05 04:59:17.705', '2027-01-05 04:59:17.707', '{"charge":2}', NULL, NULL),
('a6342219-38fb-5938-a7b7-00598ed42d8e', 'billing', '01a2e437-418a-7175-9094-5d283437143d', 'charge', 'done', 1, '99d55b502aaeac6f9ae70f3ae80a0520', '2027-01-05 04:59:17.720', '2027-01-05 04:59:17.721', '{"charge":3}', NULL, NULL),
('79b3ef5b-91e2-51c4-8473-14c0dcfaaef5', 'billing', '01a2e437-418a-7175-9094-5d2834371509', 'charge', 'done', 1, '5966345bb11254eea8755dbd3fac1757', '2027-01-05 04:59:17.738', '2027-01-05 04:59:17.742', '{"charge":4}', NULL, NULL),
('1b98d812-8815-5826-b23e-c5bf70080c90', 'billing', '01a2e437-418b-7517-b4a3-9d6b73a4edb5', 'charge', 'done', 1, '59da52778eff3c50e3baaf63f2e02dd2', '2027-01-05 04:59:17.752', '2027-01-05 04:59:17.755', '{"charge":5}', NULL, NULL),
('65dde458-a039-5fbb-aaa8-7bf0d12c94a0', 'billing', '01a2e437-418c-7140-9877-2920b9d4497a', 'charge', 'done', 1, '6906f9e7324cfd0bc2863818a1d88c5b', '2027-01-05 04:59:17.764', '2027-01-05 04:59:17.766', '{"charge":7}', NULL, NULL);
DELETE FROM pillarbox_inbox_event;
INSERT INTO pillarbox_inbox_event VALUES
('billing', '01a2e437-4186-766f-bdb1-d379abc9b298', '2027-01-05 04:59:17.698'),
('billing', '01a2e437-4189-71d9-81d1-476042d0be17', '2027-01-05 04:59:17.709'),
('billing', '01a2e437-4189-71d9-81d1-476042d0be30', '2027-01-05 04:59:17.710'),
('billing', '01a2e437-418a-7175-9094-5d2834371509', '2027-01-05 04:59:17.746'),
('billing', '01a2e437-418b-7517-b4a3-9d6b73a4edb5', '2027-01-05 04:59:17.759'),
('billing', '01a2e437-418c-7140-9877-2920b9d4497a', '2027-01-05 04:59:17.770'),
('stock', '01a2e437-4186-766f-bdb1-d379abc9b298', '2027-01-05 04:59:17.597'),
('stock', '01a2e437-4189-71d9-81d1-476042d0be17', '2027-01-05 04:59:17.610'),
('stock', '01a2e437-4189-71d9-81d1-476042d0be30', '2027-01-05 04:59:17.655'),
('stock', '01a2e437-418a-7175-9094-5d2834371509', '2027-01-05 04:59:17.682'),
('stock', '01a2e437-418b-7517-b4a3-9d6b73a4edb5', '2027-01-05 04:59:17.714'),
('stock', '01a2e437-418c-7140-9877-2920b9d4497a', '2027-01-05 04:59:17.716');
DELETE FROM pillarbox_inbox_event_type;
INSERT INTO pillarbox_inbox_event_type VALUES
('billing', 'order.placed', 1, NULL),
('stock', 'order.placed', 1, NULL);
DELETE FROM pillarbox_inbox_hold;
INSERT INTO pillarbox_inbox_hold VALUES
(388781298511857742, 'billing', 'orders', NULL, '2027-01-05 04:59:17.730', '', 0, NULL, 0, 0, '2027-01-05 04:59:17.730'),
(388781298511857742, 'stock', 'orders', '2027-01-05 04:59:18.032', '2027-01-05 04:59:17.668', '', 0, NULL, 1, 0, '2027-01-05 04:59:17.668');
DELETE FROM pillarbox_inbox_parked;
INSERT INTO pillarbox_inbox_parked VALUES
(388781298511857742, 'stock', 1, '01a2e437-418a-7175-9094-5d283437143d', 'RETRY', '2027-01-05 04:59:17.669', 217, 'orders', '3/1', 'order.placed', 'order', '0', 1, '2027-01-05 04:59:17.669', NULL, 'KeyError: ''total''', 'Traceback (most recent call last):
  File "/srv/shop/store.py", line 42, in reserve
    fail_for_order_3(event)
  File "/srv/shop/store.py", line 36, in fail_for_order_3
    raise KeyError("total")
KeyError: ''total''', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2e437-418a-7175-9094-5d283437143d","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:16.234466Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a337d'),
(388781298511857742, 'stock', 2, '01a2e437-418c-7140-9877-2920b9d448c8', 'HELD', '2027-01-05 04:59:17.669', 217, 'orders', '3/2', 'order.placed', 'order', '0', 0, NULL, NULL, '', '', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2e437-418c-7140-9877-2920b9d448c8","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:16.236057Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a367d'),
(388781298511857742, 'billing', 1, '01a2e437-418a-7175-9094-5d283437143d', 'DEAD', '2027-01-05 04:59:17.731', 217, 'orders', '3/1', 'order.placed', 'order', '0', 1, '2027-01-05 04:59:17.731', NULL, 'KeyError: ''total''', 'Traceback (most recent call last):
  File "/srv/shop/store.py", line 48, in pay
    fail_for_order_3(event)
  File "/srv/shop/store.py", line 36, in fail_for_order_3
    raise KeyError("total")
KeyError: ''total''', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2e437-418a-7175-9094-5d283437143d","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:16.234466Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a337d'),
(388781298511857742, 'billing', 2, '01a2e437-418c-7140-9877-2920b9d448c8', 'HELD', '2027-01-05 04:59:17.731', 217, 'orders', '3/2', 'order.placed', 'order', '0', 0, NULL, NULL, '', '', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2e437-418c-7140-9877-2920b9d448c8","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:16.236057Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a367d');
DELETE FROM pillarbox_inbox_pruning;
INSERT INTO pillarbox_inbox_pruning VALUES
('billing', '2027-01-05 04:59:19.558', '', '2027-01-05 04:59:19.559', ''),
('stock', '2027-01-05 04:59:19.545', '', '2027-01-05 04:59:19.546', '');
DELETE FROM pillarbox_inbox_revision;
INSERT INTO pillarbox_inbox_revision VALUES
(1);
DELETE FROM pillarbox_meta;
INSERT INTO pillarbox_meta VALUES
(1, 1, 16, 'sha256-60', 'polling');
DELETE FROM pillarbox_parked;
INSERT INTO pillarbox_parked VALUES
(1, 483324709114861553, 13, 0, 'SCHEDULED', '2100-01-01 00:00:00.000000', 0, NULL, '', '2027-01-05 04:59:20.065', 0, 126497359735365774),
(10, 334477765055357002, 9, 0, 'DEAD', NULL, 1, 'rejected', 'permanent: the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.', '2027-01-05 04:59:17.560', 0, 126497359735365774),
(10, 334477765055357002, 10, 0, 'HELD', NULL, 0, NULL, 'held: waiting for event row 9, which has the same key', '2027-01-05 04:59:17.560', 0, 126497359735365774);
DELETE FROM pillarbox_partition;
INSERT INTO pillarbox_partition VALUES
(0, '', 2, 1774497406088484380, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(1, '', 2, 43332470469141943, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(2, '', 2, 805850665552659251, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(3, '', 2, 3499122668875582416, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(4, '', 2, 1490860025918220525, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(5, '', 2, 1082326197796643650, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(6, '', 2, 3545894564269770293, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(7, '', 2, 3172226867575845757, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(8, '', 2, 3590323904530417534, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(9, '', 2, 4563889479414375749, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(10, '', 2, 3009552249989333432, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(11, '', 2, 3606467440003569228, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(12, '', 2, 2320013584649676331, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(13, '', 2, 1578373436597450789, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(14, '', 2, 2985288054916551312, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(15, '', 2, 4355587791244225899, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0);
DELETE FROM pillarbox_ready;
INSERT INTO pillarbox_ready VALUES
(3, 12, 0, 432009897232336627, 0, 0),
(6, 14, 0, 499668814429029158, 0, 0),
(13, 16, 0, 533845453744972221, 0, 0),
(14, 11, 0, 956792697637953902, 0, 0),
(14, 15, 0, 213424939196162462, 0, 0);
DELETE FROM pillarbox_receipt;
INSERT INTO pillarbox_receipt VALUES
(1, 0, '2027-01-05 04:59:17.560', 'vm-14180-b5835a4e12', 1, 3, 0),
(2, 0, '2027-01-05 04:59:17.560', 'vm-14180-b5835a4e12', 1, 14, 0),
(3, 0, '2027-01-05 04:59:17.560', 'vm-14180-b5835a4e12', 1, 14, 1),
(4, 0, '2027-01-05 04:59:17.560', 'vm-14180-b5835a4e12', 1, 3, 1),
(5, 0, '2027-01-05 04:59:17.560', 'vm-14180-b5835a4e12', 1, 14, 2),
(6, 0, '2027-01-05 04:59:17.560', 'vm-14180-b5835a4e12', 1, 14, 3),
(7, 0, '2027-01-05 04:59:17.560', 'vm-14180-b5835a4e12', 1, 3, 2),
(8, 0, '2027-01-05 04:59:17.560', 'vm-14180-b5835a4e12', 1, 14, 4);
DELETE FROM pillarbox_revision;
INSERT INTO pillarbox_revision VALUES
(1);
DELETE FROM pillarbox_state;
INSERT INTO pillarbox_state VALUES
(1, 'database', '[]', 'the outbox''s database', '', '', '[]', NULL, NULL, NULL, 604800.0, '', NULL, NULL, NULL, NULL);
DELETE FROM pillarbox_stats;
INSERT INTO pillarbox_stats VALUES
('2027-01-05 04:59:00.000000', 'orders', 0, 0, 8, 1);
DELETE FROM reserved;
INSERT INTO reserved VALUES
(0),
(1),
(2),
(4),
(5),
(7);
COMMIT;
