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
ALTER TABLE pillarbox_state ADD COLUMN pruning_archive TEXT;
ALTER TABLE pillarbox_state ADD COLUMN consumer_delays TEXT;
ALTER TABLE pillarbox_state ADD COLUMN consumers_checked_at DATETIME;
INSERT INTO pillarbox_revision (revision) SELECT MAX(revision) + 1 FROM pillarbox_revision WHERE revision = 1;
CREATE TABLE IF NOT EXISTS pillarbox_publication (
    publication VARCHAR(100) NOT NULL,
    builder VARCHAR(64),
    seen_at DATETIME,
    checked_at DATETIME,
    problem TEXT,
    PRIMARY KEY (publication)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS pillarbox_marker (
    publication VARCHAR(100) NOT NULL,
    priority SMALLINT NOT NULL,
    marker_id BIGINT NOT NULL,
    source VARCHAR(32) NOT NULL,
    row_key TEXT NOT NULL,
    marked_at DATETIME NOT NULL,
    error TEXT,
    PRIMARY KEY (publication, priority, marker_id)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS pillarbox_ledger (
    publication VARCHAR(100) NOT NULL,
    row_key VARCHAR(600) NOT NULL,
    digest VARCHAR(32) NOT NULL,
    event_id VARCHAR(36) NOT NULL,
    deletion TEXT,
    deletion_digest VARCHAR(32),
    PRIMARY KEY (publication, row_key)
) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS pillarbox_deletion ON pillarbox_ledger (deletion_digest);
INSERT INTO pillarbox_revision (revision) SELECT MAX(revision) + 1 FROM pillarbox_revision WHERE revision = 2;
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
    token VARCHAR(32) NOT NULL,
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
    token VARCHAR(32) NOT NULL,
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
ALTER TABLE pillarbox_inbox_event_type ADD COLUMN handlers TEXT;
ALTER TABLE pillarbox_inbox_effect ADD COLUMN aggregate_hash VARCHAR(64);
INSERT INTO pillarbox_inbox_revision (revision) SELECT MAX(revision) + 1 FROM pillarbox_inbox_revision WHERE revision = 1;
INSERT INTO pillarbox_inbox_revision (revision) SELECT MAX(revision) + 1 FROM pillarbox_inbox_revision WHERE revision = 2;
COMMIT;
CREATE TABLE reserved (n INTEGER);
BEGIN;
DELETE FROM pillarbox_attempt;
INSERT INTO pillarbox_attempt VALUES
(9, 0, '2027-01-10 01:13:51.879569', 'vm-15088-247f1becf9', 'rejected', 'the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.');
DELETE FROM pillarbox_broker_message;
INSERT INTO pillarbox_broker_message VALUES
(4, 0, '"0"', '{"id":"01a2fd28-a440-736e-8910-b1905e1521ee","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-10T01:13:48.864299Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a307d', '2027-01-10 01:13:51.844000'),
(4, 1, '"0"', '{"id":"01a2fd28-a451-7512-a434-226d8dba7899","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-10T01:13:48.881284Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a337d', '2027-01-10 01:13:51.844000'),
(4, 2, '"0"', '{"id":"01a2fd28-a459-768e-92ba-e1114a5d60e9","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-10T01:13:48.889045Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a367d', '2027-01-10 01:13:51.844000'),
(15, 0, '"1"', '{"id":"01a2fd28-a44b-7650-829c-5325a7df073e","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-10T01:13:48.876027Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', X'7b226e223a317d', '2027-01-10 01:13:51.844000'),
(15, 1, '"2"', '{"id":"01a2fd28-a450-7260-acf9-778d6d68256d","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-10T01:13:48.880237Z","contentType":"application/json","aggregateType":"order","aggregateId":"2"}', X'7b226e223a327d', '2027-01-10 01:13:51.844000'),
(15, 2, '"1"', '{"id":"01a2fd28-a452-7331-976f-1c08abbb2a97","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-10T01:13:48.882657Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', X'7b226e223a347d', '2027-01-10 01:13:51.844000'),
(15, 3, '"2"', '{"id":"01a2fd28-a457-76f7-81fc-563f5b7b7a9d","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-10T01:13:48.887903Z","contentType":"application/json","aggregateType":"order","aggregateId":"2"}', X'7b226e223a357d', '2027-01-10 01:13:51.844000'),
(15, 4, '"1"', '{"id":"01a2fd28-a45a-74b3-aadb-31a8730da57c","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-10T01:13:48.890034Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', X'7b226e223a377d', '2027-01-10 01:13:51.844000');
DELETE FROM pillarbox_broker_offset;
INSERT INTO pillarbox_broker_offset VALUES
(1, 'billing', 0, 'be2c3b369a846b7a9db057dd'),
(1, 'stock', 0, '778ba002b67f25843676c396'),
(2, 'billing', 0, 'be2c3b369a846b7a9db057dd'),
(2, 'stock', 0, '778ba002b67f25843676c396'),
(3, 'billing', 0, 'be2c3b369a846b7a9db057dd'),
(3, 'stock', 0, '778ba002b67f25843676c396'),
(4, 'billing', 3, 'be2c3b369a846b7a9db057dd'),
(4, 'stock', 3, '778ba002b67f25843676c396'),
(5, 'billing', 0, 'be2c3b369a846b7a9db057dd'),
(5, 'stock', 0, '778ba002b67f25843676c396'),
(6, 'billing', 0, 'be2c3b369a846b7a9db057dd'),
(6, 'stock', 0, '778ba002b67f25843676c396'),
(7, 'billing', 0, 'be2c3b369a846b7a9db057dd'),
(7, 'stock', 0, '778ba002b67f25843676c396'),
(8, 'billing', 0, 'be2c3b369a846b7a9db057dd'),
(8, 'stock', 0, '778ba002b67f25843676c396'),
(9, 'billing', 0, 'be2c3b369a846b7a9db057dd'),
(9, 'stock', 0, '778ba002b67f25843676c396'),
(10, 'billing', 0, 'be2c3b369a846b7a9db057dd'),
(10, 'stock', 0, '778ba002b67f25843676c396'),
(11, 'billing', 0, 'be2c3b369a846b7a9db057dd'),
(11, 'stock', 0, '778ba002b67f25843676c396'),
(12, 'billing', 0, 'be2c3b369a846b7a9db057dd'),
(12, 'stock', 0, '778ba002b67f25843676c396'),
(13, 'billing', 0, 'be2c3b369a846b7a9db057dd'),
(13, 'stock', 0, '778ba002b67f25843676c396'),
(14, 'billing', 0, 'be2c3b369a846b7a9db057dd'),
(14, 'stock', 0, '778ba002b67f25843676c396'),
(15, 'billing', 5, 'be2c3b369a846b7a9db057dd'),
(15, 'stock', 5, '778ba002b67f25843676c396'),
(16, 'billing', 0, 'be2c3b369a846b7a9db057dd'),
(16, 'stock', 0, '778ba002b67f25843676c396');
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
(1, '01a2fd28-a440-736e-8910-b1905e1521ee', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a307d', '2027-01-10 01:13:48.864299', '2027-01-10 01:13:48.873'),
(2, '01a2fd28-a44b-7650-829c-5325a7df073e', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a317d', '2027-01-10 01:13:48.876027', '2027-01-10 01:13:48.876'),
(3, '01a2fd28-a450-7260-acf9-778d6d68256d', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a327d', '2027-01-10 01:13:48.880237', '2027-01-10 01:13:48.880'),
(4, '01a2fd28-a451-7512-a434-226d8dba7899', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a337d', '2027-01-10 01:13:48.881284', '2027-01-10 01:13:48.881'),
(5, '01a2fd28-a452-7331-976f-1c08abbb2a97', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a347d', '2027-01-10 01:13:48.882657', '2027-01-10 01:13:48.882'),
(6, '01a2fd28-a457-76f7-81fc-563f5b7b7a9d', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a357d', '2027-01-10 01:13:48.887903', '2027-01-10 01:13:48.888'),
(7, '01a2fd28-a459-768e-92ba-e1114a5d60e9', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a367d', '2027-01-10 01:13:48.889045', '2027-01-10 01:13:48.889'),
(8, '01a2fd28-a45a-74b3-aadb-31a8730da57c', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a377d', '2027-01-10 01:13:48.890034', '2027-01-10 01:13:48.890'),
(9, '01a2fd28-a45a-74b3-aadb-31a8730da640', 'order.placed', 1, 'order', '10', '10', 'orders', NULL, NULL, '{', 'application/json', X'7b226e223a31307d', '2027-01-10 01:13:48.890925', '2027-01-10 01:13:48.891'),
(10, '01a2fd28-a45e-736c-bdc6-c13ac000ab8a', 'order.placed', 1, 'order', '10', '10', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a31317d', '2027-01-10 01:13:48.894475', '2027-01-10 01:13:48.894'),
(11, '01a2fd28-bc4c-7589-91f0-48d42517fbc9', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a387d', '2027-01-10 01:13:55.020945', '2027-01-10 01:13:55.021'),
(12, '01a2fd28-bc51-735b-90dc-4e1531af934c', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a397d', '2027-01-10 01:13:55.025065', '2027-01-10 01:13:55.025'),
(13, '01a2fd28-bc5a-71e2-ae77-72988fb6fc9c', 'order.placed', 1, 'order', '12', '12', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a31327d', '2027-01-10 01:13:55.034243', '2027-01-10 01:13:55.034'),
(14, '01a2fd28-bcbe-756b-869a-c527fd0a734e', 'shop.bill', 1, NULL, NULL, NULL, 'celery:shop/celery', NULL, NULL, '{"celeryOptions":"{\"correlation_id\":\"bill-1\",\"reply_to\":\"43df7fec-689d-3e53-aebc-52962746c63a\",\"priority\":5,\"headers\":{\"lang\":\"py\",\"task\":\"shop.bill\",\"id\":\"bill-1\",\"shadow\":null,\"eta\":null,\"expires\":null,\"group\":null,\"group_index\":null,\"retries\":0,\"timelimit\":[null,null],\"root_id\":\"bill-1\",\"parent_id\":null,\"argsrepr\":\"(''the \\\"first\\\" 订单'',)\",\"kwargsrepr\":\"{}\",\"origin\":\"gen15057@vm\",\"ignore_result\":null,\"replaced_task_nesting\":0,\"stamped_headers\":null,\"stamps\":{}},\"content_encoding\":\"utf-8\"}","correlation_id":"bill-1"}', 'application/json', X'5b5b22746865205c2266697273745c22205c75386261325c7535333535225d2c207b7d2c207b2263616c6c6261636b73223a206e756c6c2c20226572726261636b73223a206e756c6c2c2022636861696e223a206e756c6c2c202263686f7264223a206e756c6c7d5d', '2027-01-10 01:13:55.258914', '2027-01-10 01:13:55.260'),
(15, '01a2fd28-bd3c-7397-b675-9acbf486e57c', 'shop.mail', 1, NULL, NULL, NULL, 'celery:shop/mail', 'mail', NULL, '{"celeryOptions":"{\"correlation_id\":\"mail-2\",\"reply_to\":\"43df7fec-689d-3e53-aebc-52962746c63a\",\"headers\":{\"lang\":\"py\",\"task\":\"shop.mail\",\"id\":\"mail-2\",\"shadow\":null,\"eta\":null,\"expires\":null,\"group\":null,\"group_index\":null,\"retries\":0,\"timelimit\":[null,null],\"root_id\":\"mail-2\",\"parent_id\":null,\"argsrepr\":\"(2,)\",\"kwargsrepr\":\"{}\",\"origin\":\"gen15057@vm\",\"ignore_result\":null,\"replaced_task_nesting\":0,\"stamped_headers\":null,\"stamps\":{}},\"content_encoding\":\"utf-8\"}","correlation_id":"mail-2","celeryExchange":"news","celeryQueue":"mail"}', 'application/json', X'5b5b325d2c207b7d2c207b2263616c6c6261636b73223a206e756c6c2c20226572726261636b73223a206e756c6c2c2022636861696e223a206e756c6c2c202263686f7264223a206e756c6c7d5d', '2027-01-10 01:13:55.261656', '2027-01-10 01:13:55.262'),
(16, 'cba95df2-47d6-4154-9d6e-787e77122e97', 'ship', 1, NULL, NULL, NULL, 'dramatiq:default/shipping', NULL, NULL, NULL, 'application/json', X'7b2271756575655f6e616d65223a227368697070696e67222c226163746f725f6e616d65223a2273686970222c2261726773223a5b335d2c226b7761726773223a7b7d2c226f7074696f6e73223a7b7d2c226d6573736167655f6964223a2263626139356466322d343764362d343135342d396436652d373837653737313232653937222c226d6573736167655f74696d657374616d70223a313739393534333633353236327d', '2027-01-10 01:13:55.262306', '2027-01-10 01:13:55.262');
DELETE FROM pillarbox_hold;
INSERT INTO pillarbox_hold VALUES
(10, 334477765055357002, 126497359735365774, 'dead', 9, NULL, '2027-01-10 01:13:51.873', 'orders', 'permanent: the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.', NULL);
DELETE FROM pillarbox_inbox_consumer;
INSERT INTO pillarbox_inbox_consumer VALUES
('billing', 'vm-15088-b4fa01', '2027-01-10 01:13:54.164', '{"broker":"database","sources":["orders"],"unused_sources":[],"event_types":["order.placed"],"all_atomic":false,"any_atomic":false,"may_drop":false,"borrows_without_transaction":false,"uptime":2.9484266929999876,"ready_seconds":0.0,"stopped":true,"interval":null,"paused":false,"confirmed_pause":"","problem":"","problem_seconds":0.008612307000021246,"rate":2.0375278023979337,"retried":0,"duplicates":0,"buffered":0,"lag":0.0,"handling":"","handling_source":"","handling_seconds":0.0,"time_limited":null,"handler_timeout":null,"workers":null,"free_workers":0,"max_parked":100000,"max_parked_bytes":1073741824,"since_applied":1.9407084979999354,"history":[[54,6,1]],"queues":{},"competing":false,"dropped_types":{},"ignored":[],"handler_digests":{},"has_connected":true}'),
('stock', 'vm-15088-861dab', '2027-01-10 01:13:54.161', '{"broker":"database","sources":["orders"],"unused_sources":[],"event_types":["order.placed"],"all_atomic":true,"any_atomic":true,"may_drop":false,"borrows_without_transaction":false,"uptime":2.9422669399999677,"ready_seconds":0.0,"stopped":true,"interval":null,"paused":false,"confirmed_pause":"","problem":"","problem_seconds":0.15728409999996984,"rate":2.0435043083083695,"retried":1,"duplicates":0,"buffered":0,"lag":0.0,"handling":"","handling_source":"","handling_seconds":0.0,"time_limited":null,"handler_timeout":null,"workers":null,"free_workers":0,"max_parked":100000,"max_parked_bytes":1073741824,"since_applied":1.9320961909999141,"history":[[54,6,1]],"queues":{},"competing":false,"dropped_types":{},"ignored":[],"handler_digests":{},"has_connected":true}');
DELETE FROM pillarbox_inbox_effect;
INSERT INTO pillarbox_inbox_effect VALUES
('d0ec8bd4-d4cd-55c9-9962-9065dc21b2e8', 'billing', '01a2fd28-a440-736e-8910-b1905e1521ee', 'charge', 'done', 1, '1d08badd14adc2627264eb2ebec38d9d', '2027-01-10 01:13:52.006', '2027-01-10 01:13:52.019', '{"charge":0}', NULL, NULL, '3e429e19995b5a2746ebcc7e37ae349daff6d5387b41d4a9e99c13790c05595c'),
('553da2b0-2682-5535-8cc2-55c7b76a6d50', 'billing', '01a2fd28-a44b-7650-829c-5325a7df073e', 'charge', 'done', 1, 'b2e5b5fe6eb1466863589d7fb27ef761', '2027-01-10 01:13:52.026', '2027-01-10 01:13:52.044', '{"charge":1}', NULL, NULL, 'b15b3294f43f51be292018891d12b760426860e3346d5c531c20605b30167b3a'),
('92978767-70a0-5c8a-8c79-498e3af3f2ce', 'billing', '01a2fd28-a450-7260-acf9-778d6d68256d', 'charge', 'done', 1, 'a617d1f74dabc30cd9ad441e84b82ca7', '2027-01-10 01:13:52.084', '2027-01-10 01:13:52.092', '{"charge":2}', NULL, NULL, 'ed53231f29199a97152464e58651cfe50d92db1f1e764c8ad9f87b401826b613'),
('dbf5e79b-2eae-5a39-82f7-531ebf4bc973', 'billing', '01a2fd28-a451-7512-a434-226d8dba7899', 'charge', 'done', 1, '725214b448a44d71dcfd23d1d34d6f08', '2027-01-10 01:13:52.100', '2027-01-10 01:13:52.105', '{"charge":3}', NULL, NULL, '3e429e19995b5a2746ebcc7e37ae349daff6d5387b41d4a9e99c13790c05595c'),
('37225161-2f9c-5264-a780-06e2dfa4c9cc', 'billing', '01a2fd28-a452-7331-976f-1c08abbb2a97', 'charge', 'done', 1, 'a281af86af08f564823abe61aa83a2f8', '2027-01-10 01:13:52.125', '2027-01-10 01:13:52.128', '{"charge":4}', NULL, NULL, 'b15b3294f43f51be292018891d12b760426860e3346d5c531c20605b30167b3a'),
('232a5bd8-7f71-5a9e-b9a3-e30a50e958b4', 'billing', '01a2fd28-a457-76f7-81fc-563f5b7b7a9d', 'charge', 'done', 1, 'a59c7ac94c16d1dc8dc1a100dd5f93ce', '2027-01-10 01:13:52.139', '2027-01-10 01:13:52.146', '{"charge":5}', NULL, NULL, 'ed53231f29199a97152464e58651cfe50d92db1f1e764c8ad9f87b401826b613'),
('d3db58f1-c005-5e2b-8631-ee525c8f9f63', 'billing', '01a2fd28-a45a-74b3-aadb-31a8730da57c', 'charge', 'done', 1, '8d093925c8621d52a54eb3de23ff9cd2', '2027-01-10 01:13:52.161', '2027-01-10 01:13:52.165', '{"charge":7}', NULL, NULL, 'b15b3294f43f51be292018891d12b760426860e3346d5c531c20605b30167b3a');
DELETE FROM pillarbox_inbox_event;
INSERT INTO pillarbox_inbox_event VALUES
('billing', '01a2fd28-a440-736e-8910-b1905e1521ee', '2027-01-10 01:13:52.057'),
('billing', '01a2fd28-a44b-7650-829c-5325a7df073e', '2027-01-10 01:13:52.063'),
('billing', '01a2fd28-a450-7260-acf9-778d6d68256d', '2027-01-10 01:13:52.112'),
('billing', '01a2fd28-a452-7331-976f-1c08abbb2a97', '2027-01-10 01:13:52.151'),
('billing', '01a2fd28-a457-76f7-81fc-563f5b7b7a9d', '2027-01-10 01:13:52.153'),
('billing', '01a2fd28-a45a-74b3-aadb-31a8730da57c', '2027-01-10 01:13:52.170'),
('stock', '01a2fd28-a440-736e-8910-b1905e1521ee', '2027-01-10 01:13:51.887'),
('stock', '01a2fd28-a44b-7650-829c-5325a7df073e', '2027-01-10 01:13:51.895'),
('stock', '01a2fd28-a450-7260-acf9-778d6d68256d', '2027-01-10 01:13:51.899'),
('stock', '01a2fd28-a452-7331-976f-1c08abbb2a97', '2027-01-10 01:13:51.931'),
('stock', '01a2fd28-a457-76f7-81fc-563f5b7b7a9d', '2027-01-10 01:13:51.982'),
('stock', '01a2fd28-a45a-74b3-aadb-31a8730da57c', '2027-01-10 01:13:51.985');
DELETE FROM pillarbox_inbox_event_type;
INSERT INTO pillarbox_inbox_event_type VALUES
('billing', 'order.placed', 1, NULL, '{"orders":{"store.pay":null}}'),
('stock', 'order.placed', 1, NULL, '{"orders":{"store.reserve":null}}');
DELETE FROM pillarbox_inbox_hold;
INSERT INTO pillarbox_inbox_hold VALUES
(388781298511857742, 'billing', 'orders', NULL, '2027-01-10 01:13:52.115', '', 0, NULL, 0, 0, '2027-01-10 01:13:52.115'),
(388781298511857742, 'stock', 'orders', '2027-01-10 01:13:52.647', '2027-01-10 01:13:51.915', '', 0, NULL, 1, 0, '2027-01-10 01:13:51.915');
DELETE FROM pillarbox_inbox_parked;
INSERT INTO pillarbox_inbox_parked VALUES
(388781298511857742, 'stock', 1, '01a2fd28-a451-7512-a434-226d8dba7899', 'RETRY', '2027-01-10 01:13:51.917', 217, 'orders', '3/1', 'order.placed', 'order', '0', 1, '2027-01-10 01:13:51.917', NULL, 'KeyError: ''total''', 'Traceback (most recent call last):
  File "/srv/shop/store.py", line 42, in reserve
    fail_for_order_3(event)
  File "/srv/shop/store.py", line 36, in fail_for_order_3
    raise KeyError("total")
KeyError: ''total''', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2fd28-a451-7512-a434-226d8dba7899","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-10T01:13:48.881284Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a337d'),
(388781298511857742, 'stock', 2, '01a2fd28-a459-768e-92ba-e1114a5d60e9', 'HELD', '2027-01-10 01:13:51.917', 217, 'orders', '3/2', 'order.placed', 'order', '0', 0, NULL, NULL, '', '', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2fd28-a459-768e-92ba-e1114a5d60e9","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-10T01:13:48.889045Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a367d'),
(388781298511857742, 'billing', 1, '01a2fd28-a451-7512-a434-226d8dba7899', 'DEAD', '2027-01-10 01:13:52.118', 217, 'orders', '3/1', 'order.placed', 'order', '0', 1, '2027-01-10 01:13:52.118', NULL, 'KeyError: ''total''', 'Traceback (most recent call last):
  File "/srv/shop/store.py", line 48, in pay
    fail_for_order_3(event)
  File "/srv/shop/store.py", line 36, in fail_for_order_3
    raise KeyError("total")
KeyError: ''total''', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2fd28-a451-7512-a434-226d8dba7899","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-10T01:13:48.881284Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a337d'),
(388781298511857742, 'billing', 2, '01a2fd28-a459-768e-92ba-e1114a5d60e9', 'HELD', '2027-01-10 01:13:52.118', 217, 'orders', '3/2', 'order.placed', 'order', '0', 0, NULL, NULL, '', '', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2fd28-a459-768e-92ba-e1114a5d60e9","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-10T01:13:48.889045Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a367d');
DELETE FROM pillarbox_inbox_pruning;
INSERT INTO pillarbox_inbox_pruning VALUES
('billing', '2027-01-10 01:13:54.060', '', '2027-01-10 01:13:54.062', ''),
('stock', '2027-01-10 01:13:54.034', '', '2027-01-10 01:13:54.036', '');
DELETE FROM pillarbox_inbox_revision;
INSERT INTO pillarbox_inbox_revision VALUES
(1),
(2),
(3);
DELETE FROM pillarbox_meta;
INSERT INTO pillarbox_meta VALUES
(1, 1, 16, 'sha256-60', 'polling');
DELETE FROM pillarbox_parked;
INSERT INTO pillarbox_parked VALUES
(1, 483324709114861553, 13, 0, 'SCHEDULED', '2100-01-01 00:00:00.000000', 0, NULL, '', '2027-01-10 01:13:55.034', 0, 126497359735365774),
(10, 334477765055357002, 9, 0, 'DEAD', NULL, 1, 'rejected', 'permanent: the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.', '2027-01-10 01:13:51.873', 0, 126497359735365774),
(10, 334477765055357002, 10, 0, 'HELD', NULL, 0, NULL, 'held: waiting for event row 9, which has the same key', '2027-01-10 01:13:51.874', 0, 126497359735365774);
DELETE FROM pillarbox_partition;
INSERT INTO pillarbox_partition VALUES
(0, '', 2, 1146747276743770301, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(1, '', 2, 317496799648566001, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(2, '', 2, 2305153235404659084, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(3, '', 2, 700132422847167850, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(4, '', 2, 2929748660434645514, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(5, '', 2, 4594131635225897006, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(6, '', 2, 1554292583511302976, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(7, '', 2, 182788363384473224, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(8, '', 2, 708411942907018027, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(9, '', 2, 1378455700627773276, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(10, '', 2, 3966353251943209067, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(11, '', 2, 4035493842560710780, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(12, '', 2, 3732409129589371846, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(13, '', 2, 1076013631937476349, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(14, '', 2, 2851413124140834280, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(15, '', 2, 1676906239140956575, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0);
DELETE FROM pillarbox_ready;
INSERT INTO pillarbox_ready VALUES
(2, 16, 0, 157255572823102258, 0, 0),
(3, 12, 0, 432009897232336627, 0, 0),
(9, 14, 0, 791519734215421129, 0, 0),
(9, 15, 0, 170956980013957465, 0, 0),
(14, 11, 0, 956792697637953902, 0, 0);
DELETE FROM pillarbox_receipt;
INSERT INTO pillarbox_receipt VALUES
(1, 0, '2027-01-10 01:13:51.874', 'vm-15088-247f1becf9', 1, 3, 0),
(2, 0, '2027-01-10 01:13:51.874', 'vm-15088-247f1becf9', 1, 14, 0),
(3, 0, '2027-01-10 01:13:51.874', 'vm-15088-247f1becf9', 1, 14, 1),
(4, 0, '2027-01-10 01:13:51.874', 'vm-15088-247f1becf9', 1, 3, 1),
(5, 0, '2027-01-10 01:13:51.874', 'vm-15088-247f1becf9', 1, 14, 2),
(6, 0, '2027-01-10 01:13:51.874', 'vm-15088-247f1becf9', 1, 14, 3),
(7, 0, '2027-01-10 01:13:51.874', 'vm-15088-247f1becf9', 1, 3, 2),
(8, 0, '2027-01-10 01:13:51.874', 'vm-15088-247f1becf9', 1, 14, 4);
DELETE FROM pillarbox_revision;
INSERT INTO pillarbox_revision VALUES
(1),
(2),
(3);
DELETE FROM pillarbox_state;
INSERT INTO pillarbox_state VALUES
(1, 'database', '[]', 'the outbox''s database', '', '', '[]', NULL, NULL, NULL, NULL, 604800.0, '', NULL, NULL, NULL, NULL, NULL, NULL, NULL);
DELETE FROM pillarbox_stats;
INSERT INTO pillarbox_stats VALUES
('2027-01-10 01:13:00.000000', 'orders', 0, 0, 8, 1);
DELETE FROM reserved;
INSERT INTO reserved VALUES
(0),
(1),
(2),
(4),
(5),
(7);
COMMIT;
