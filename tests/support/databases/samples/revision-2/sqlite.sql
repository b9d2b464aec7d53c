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
COMMIT;
CREATE TABLE reserved (n INTEGER);
BEGIN;
DELETE FROM pillarbox_attempt;
INSERT INTO pillarbox_attempt VALUES
(9, 0, '2027-01-08 14:57:58.762510', 'vm-19314-5a16e5a0ae', 'rejected', 'the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.');
DELETE FROM pillarbox_broker_message;
INSERT INTO pillarbox_broker_message VALUES
(4, 0, '"0"', '{"id":"01a2f5ce-7470-71ed-adc1-ffc3463f7f52","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-08T14:57:57.872079Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a307d', '2027-01-08 14:57:58.760000'),
(4, 1, '"0"', '{"id":"01a2f5ce-7476-7486-a277-4f54ff85ca22","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-08T14:57:57.878311Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a337d', '2027-01-08 14:57:58.760000'),
(4, 2, '"0"', '{"id":"01a2f5ce-7479-71c7-9a30-7fde137f95be","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-08T14:57:57.881156Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a367d', '2027-01-08 14:57:58.760000'),
(15, 0, '"1"', '{"id":"01a2f5ce-7474-71fd-8e08-566f095467e1","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-08T14:57:57.876247Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', X'7b226e223a317d', '2027-01-08 14:57:58.760000'),
(15, 1, '"2"', '{"id":"01a2f5ce-7475-70e6-87a8-492119254ea9","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-08T14:57:57.877340Z","contentType":"application/json","aggregateType":"order","aggregateId":"2"}', X'7b226e223a327d', '2027-01-08 14:57:58.760000'),
(15, 2, '"1"', '{"id":"01a2f5ce-7477-72e6-a591-e578a6a62dbb","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-08T14:57:57.879293Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', X'7b226e223a347d', '2027-01-08 14:57:58.760000'),
(15, 3, '"2"', '{"id":"01a2f5ce-7478-7353-8d03-165967a71ed9","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-08T14:57:57.880145Z","contentType":"application/json","aggregateType":"order","aggregateId":"2"}', X'7b226e223a357d', '2027-01-08 14:57:58.760000'),
(15, 4, '"1"', '{"id":"01a2f5ce-747a-749f-a72f-8004027e3791","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-08T14:57:57.882131Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', X'7b226e223a377d', '2027-01-08 14:57:58.760000');
DELETE FROM pillarbox_broker_offset;
INSERT INTO pillarbox_broker_offset VALUES
(1, 'billing', 0, 'cc7b680d5e9d7c077194e114'),
(1, 'stock', 0, '7cb6f1c3f69f9aa35ed09dbb'),
(2, 'billing', 0, 'cc7b680d5e9d7c077194e114'),
(2, 'stock', 0, '7cb6f1c3f69f9aa35ed09dbb'),
(3, 'billing', 0, 'cc7b680d5e9d7c077194e114'),
(3, 'stock', 0, '7cb6f1c3f69f9aa35ed09dbb'),
(4, 'billing', 3, 'cc7b680d5e9d7c077194e114'),
(4, 'stock', 3, '7cb6f1c3f69f9aa35ed09dbb'),
(5, 'billing', 0, 'cc7b680d5e9d7c077194e114'),
(5, 'stock', 0, '7cb6f1c3f69f9aa35ed09dbb'),
(6, 'billing', 0, 'cc7b680d5e9d7c077194e114'),
(6, 'stock', 0, '7cb6f1c3f69f9aa35ed09dbb'),
(7, 'billing', 0, 'cc7b680d5e9d7c077194e114'),
(7, 'stock', 0, '7cb6f1c3f69f9aa35ed09dbb'),
(8, 'billing', 0, 'cc7b680d5e9d7c077194e114'),
(8, 'stock', 0, '7cb6f1c3f69f9aa35ed09dbb'),
(9, 'billing', 0, 'cc7b680d5e9d7c077194e114'),
(9, 'stock', 0, '7cb6f1c3f69f9aa35ed09dbb'),
(10, 'billing', 0, 'cc7b680d5e9d7c077194e114'),
(10, 'stock', 0, '7cb6f1c3f69f9aa35ed09dbb'),
(11, 'billing', 0, 'cc7b680d5e9d7c077194e114'),
(11, 'stock', 0, '7cb6f1c3f69f9aa35ed09dbb'),
(12, 'billing', 0, 'cc7b680d5e9d7c077194e114'),
(12, 'stock', 0, '7cb6f1c3f69f9aa35ed09dbb'),
(13, 'billing', 0, 'cc7b680d5e9d7c077194e114'),
(13, 'stock', 0, '7cb6f1c3f69f9aa35ed09dbb'),
(14, 'billing', 0, 'cc7b680d5e9d7c077194e114'),
(14, 'stock', 0, '7cb6f1c3f69f9aa35ed09dbb'),
(15, 'billing', 5, 'cc7b680d5e9d7c077194e114'),
(15, 'stock', 5, '7cb6f1c3f69f9aa35ed09dbb'),
(16, 'billing', 0, 'cc7b680d5e9d7c077194e114'),
(16, 'stock', 0, '7cb6f1c3f69f9aa35ed09dbb');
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
(1, '01a2f5ce-7470-71ed-adc1-ffc3463f7f52', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a307d', '2027-01-08 14:57:57.872079', '2027-01-08 14:57:57.875'),
(2, '01a2f5ce-7474-71fd-8e08-566f095467e1', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a317d', '2027-01-08 14:57:57.876247', '2027-01-08 14:57:57.876'),
(3, '01a2f5ce-7475-70e6-87a8-492119254ea9', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a327d', '2027-01-08 14:57:57.877340', '2027-01-08 14:57:57.877'),
(4, '01a2f5ce-7476-7486-a277-4f54ff85ca22', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a337d', '2027-01-08 14:57:57.878311', '2027-01-08 14:57:57.878'),
(5, '01a2f5ce-7477-72e6-a591-e578a6a62dbb', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a347d', '2027-01-08 14:57:57.879293', '2027-01-08 14:57:57.879'),
(6, '01a2f5ce-7478-7353-8d03-165967a71ed9', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a357d', '2027-01-08 14:57:57.880145', '2027-01-08 14:57:57.880'),
(7, '01a2f5ce-7479-71c7-9a30-7fde137f95be', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a367d', '2027-01-08 14:57:57.881156', '2027-01-08 14:57:57.881'),
(8, '01a2f5ce-747a-749f-a72f-8004027e3791', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a377d', '2027-01-08 14:57:57.882131', '2027-01-08 14:57:57.882'),
(9, '01a2f5ce-747b-7025-8aea-054eecaf7cc1', 'order.placed', 1, 'order', '10', '10', 'orders', NULL, NULL, '{', 'application/json', X'7b226e223a31307d', '2027-01-08 14:57:57.883153', '2027-01-08 14:57:57.883'),
(10, '01a2f5ce-747c-7040-83ed-9b9a506d145a', 'order.placed', 1, 'order', '10', '10', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a31317d', '2027-01-08 14:57:57.884692', '2027-01-08 14:57:57.884'),
(11, '01a2f5ce-8092-77e5-9739-31b400a2dbc3', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a387d', '2027-01-08 14:58:00.978781', '2027-01-08 14:58:00.979'),
(12, '01a2f5ce-8095-7265-8cb6-804259a5faac', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a397d', '2027-01-08 14:58:00.981071', '2027-01-08 14:58:00.981'),
(13, '01a2f5ce-8096-75d4-b088-9dda46689f7f', 'order.placed', 1, 'order', '12', '12', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a31327d', '2027-01-08 14:58:00.982399', '2027-01-08 14:58:00.982'),
(14, '01a2f5ce-80ab-7512-aa5e-9e825a7b2e58', 'shop.bill', 1, NULL, NULL, NULL, 'celery:shop/celery', NULL, NULL, '{"celeryOptions":"{\"correlation_id\":\"bill-1\",\"reply_to\":\"8e273683-7f4c-3668-babc-d25a08df4e16\",\"priority\":5,\"headers\":{\"lang\":\"py\",\"task\":\"shop.bill\",\"id\":\"bill-1\",\"shadow\":null,\"eta\":null,\"expires\":null,\"group\":null,\"group_index\":null,\"retries\":0,\"timelimit\":[null,null],\"root_id\":\"bill-1\",\"parent_id\":null,\"argsrepr\":\"(''the \\\"first\\\" 订单'',)\",\"kwargsrepr\":\"{}\",\"origin\":\"gen19263@vm\",\"ignore_result\":null,\"replaced_task_nesting\":0,\"stamped_headers\":null,\"stamps\":{}},\"content_encoding\":\"utf-8\"}","correlation_id":"bill-1"}', 'application/json', X'5b5b22746865205c2266697273745c22205c75386261325c7535333535225d2c207b7d2c207b2263616c6c6261636b73223a206e756c6c2c20226572726261636b73223a206e756c6c2c2022636861696e223a206e756c6c2c202263686f7264223a206e756c6c7d5d', '2027-01-08 14:58:01.038618', '2027-01-08 14:58:01.040'),
(15, '01a2f5ce-80d0-71f8-97f4-d4818147bfbc', 'shop.mail', 1, NULL, NULL, NULL, 'celery:shop/mail', 'mail', NULL, '{"celeryOptions":"{\"correlation_id\":\"mail-2\",\"reply_to\":\"8e273683-7f4c-3668-babc-d25a08df4e16\",\"headers\":{\"lang\":\"py\",\"task\":\"shop.mail\",\"id\":\"mail-2\",\"shadow\":null,\"eta\":null,\"expires\":null,\"group\":null,\"group_index\":null,\"retries\":0,\"timelimit\":[null,null],\"root_id\":\"mail-2\",\"parent_id\":null,\"argsrepr\":\"(2,)\",\"kwargsrepr\":\"{}\",\"origin\":\"gen19263@vm\",\"ignore_result\":null,\"replaced_task_nesting\":0,\"stamped_headers\":null,\"stamps\":{}},\"content_encoding\":\"utf-8\"}","correlation_id":"mail-2","celeryExchange":"news","celeryQueue":"mail"}', 'application/json', X'5b5b325d2c207b7d2c207b2263616c6c6261636b73223a206e756c6c2c20226572726261636b73223a206e756c6c2c2022636861696e223a206e756c6c2c202263686f7264223a206e756c6c7d5d', '2027-01-08 14:58:01.041422', '2027-01-08 14:58:01.041'),
(16, '4e8b864b-4c6f-4d74-ae8d-6eaa0264187b', 'ship', 1, NULL, NULL, NULL, 'dramatiq:default/shipping', NULL, NULL, NULL, 'application/json', X'7b2271756575655f6e616d65223a227368697070696e67222c226163746f725f6e616d65223a2273686970222c2261726773223a5b335d2c226b7761726773223a7b7d2c226f7074696f6e73223a7b7d2c226d6573736167655f6964223a2234653862383634622d346336662d346437342d616538642d366561613032363431383762222c226d6573736167655f74696d657374616d70223a313739393432303238313034317d', '2027-01-08 14:58:01.041902', '2027-01-08 14:58:01.042');
DELETE FROM pillarbox_hold;
INSERT INTO pillarbox_hold VALUES
(10, 334477765055357002, 126497359735365774, 'dead', 9, NULL, '2027-01-08 14:57:58.764', 'orders', 'permanent: the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.', NULL);
DELETE FROM pillarbox_inbox_consumer;
INSERT INTO pillarbox_inbox_consumer VALUES
('billing', 'vm-19314-83bfc8', '2027-01-08 14:58:00.750', '{"broker":"database","sources":["orders"],"unused_sources":[],"event_types":["order.placed"],"all_atomic":false,"any_atomic":false,"may_drop":false,"borrows_without_transaction":false,"uptime":2.105341535999969,"ready_seconds":0.0,"stopped":true,"interval":null,"paused":false,"confirmed_pause":"","problem":"","problem_seconds":0.0703230970000277,"rate":2.8498938995901177,"retried":0,"duplicates":0,"buffered":0,"lag":0.0,"handling":"","handling_source":"","handling_seconds":0.0,"time_limited":null,"handler_timeout":null,"workers":null,"free_workers":0,"max_parked":100000,"max_parked_bytes":1073741824,"since_applied":1.0954172799999924,"history":[[60,6,1]],"queues":{},"competing":false,"dropped_types":{},"ignored":[]}'),
('stock', 'vm-19314-8a4ca2', '2027-01-08 14:58:00.679', '{"broker":"database","sources":["orders"],"unused_sources":[],"event_types":["order.placed"],"all_atomic":true,"any_atomic":true,"may_drop":false,"borrows_without_transaction":false,"uptime":2.036329367999997,"ready_seconds":0.0,"stopped":true,"interval":null,"paused":false,"confirmed_pause":"","problem":"","problem_seconds":0.03377952499999992,"rate":2.946478155394363,"retried":1,"duplicates":0,"buffered":0,"lag":0.0,"handling":"","handling_source":"","handling_seconds":0.0,"time_limited":null,"handler_timeout":null,"workers":null,"free_workers":0,"max_parked":100000,"max_parked_bytes":1073741824,"since_applied":1.0250941829999647,"history":[[60,6,1]],"queues":{},"competing":false,"dropped_types":{},"ignored":[]}');
DELETE FROM pillarbox_inbox_effect;
INSERT INTO pillarbox_inbox_effect VALUES
('37274238-f50c-504a-ac01-e4b1cc8f741a', 'billing', '01a2f5ce-7470-71ed-adc1-ffc3463f7f52', 'charge', 'done', 1, 'b52ac99cb650d515277980e71c8af8d5', '2027-01-08 14:57:58.775', '2027-01-08 14:57:58.779', '{"charge":0}', NULL, NULL, '3e429e19995b5a2746ebcc7e37ae349daff6d5387b41d4a9e99c13790c05595c'),
('9ccee3dd-1bd5-5291-9dd8-056b96b13adf', 'billing', '01a2f5ce-7474-71fd-8e08-566f095467e1', 'charge', 'done', 1, '28b7c6e1eec94f6413d2610a5f2bde8b', '2027-01-08 14:57:58.790', '2027-01-08 14:57:58.792', '{"charge":1}', NULL, NULL, 'b15b3294f43f51be292018891d12b760426860e3346d5c531c20605b30167b3a'),
('1d8ee3a3-f7f5-5c8c-8935-72413390cce2', 'billing', '01a2f5ce-7475-70e6-87a8-492119254ea9', 'charge', 'done', 1, 'f615f13a423897da55720da2f1a81155', '2027-01-08 14:57:58.805', '2027-01-08 14:57:58.806', '{"charge":2}', NULL, NULL, 'ed53231f29199a97152464e58651cfe50d92db1f1e764c8ad9f87b401826b613'),
('2bfa014f-214e-5769-a782-861373809055', 'billing', '01a2f5ce-7476-7486-a277-4f54ff85ca22', 'charge', 'done', 1, '7ffaff0177c9350695143f211a4aae03', '2027-01-08 14:57:58.809', '2027-01-08 14:57:58.810', '{"charge":3}', NULL, NULL, '3e429e19995b5a2746ebcc7e37ae349daff6d5387b41d4a9e99c13790c05595c'),
('1532bb1b-8ba7-5df2-8070-c2dd392d9787', 'billing', '01a2f5ce-7477-72e6-a591-e578a6a62dbb', 'charge', 'done', 1, '53e0106cac3dcbfef4d5807def73ab3f', '2027-01-08 14:57:58.815', '2027-01-08 14:57:58.817', '{"charge":4}', NULL, NULL, 'b15b3294f43f51be292018891d12b760426860e3346d5c531c20605b30167b3a'),
('0b8fcb4f-51ce-54cf-a491-3827f0f19c3a', 'billing', '01a2f5ce-7478-7353-8d03-165967a71ed9', 'charge', 'done', 1, 'cdb62477dd8c09e92eb6b088faf0ba29', '2027-01-08 14:57:58.822', '2027-01-08 14:57:58.824', '{"charge":5}', NULL, NULL, 'ed53231f29199a97152464e58651cfe50d92db1f1e764c8ad9f87b401826b613'),
('624e1bfd-93c5-5bc1-9e17-529999f255d0', 'billing', '01a2f5ce-747a-749f-a72f-8004027e3791', 'charge', 'done', 1, '76214c09352cf00b4fe9bd10c87371ac', '2027-01-08 14:57:58.826', '2027-01-08 14:57:58.828', '{"charge":7}', NULL, NULL, 'b15b3294f43f51be292018891d12b760426860e3346d5c531c20605b30167b3a');
DELETE FROM pillarbox_inbox_event;
INSERT INTO pillarbox_inbox_event VALUES
('billing', '01a2f5ce-7470-71ed-adc1-ffc3463f7f52', '2027-01-08 14:57:58.800'),
('billing', '01a2f5ce-7474-71fd-8e08-566f095467e1', '2027-01-08 14:57:58.803'),
('billing', '01a2f5ce-7475-70e6-87a8-492119254ea9', '2027-01-08 14:57:58.811'),
('billing', '01a2f5ce-7477-72e6-a591-e578a6a62dbb', '2027-01-08 14:57:58.820'),
('billing', '01a2f5ce-7478-7353-8d03-165967a71ed9', '2027-01-08 14:57:58.830'),
('billing', '01a2f5ce-747a-749f-a72f-8004027e3791', '2027-01-08 14:57:58.831'),
('stock', '01a2f5ce-7470-71ed-adc1-ffc3463f7f52', '2027-01-08 14:57:58.854'),
('stock', '01a2f5ce-7474-71fd-8e08-566f095467e1', '2027-01-08 14:57:58.856'),
('stock', '01a2f5ce-7475-70e6-87a8-492119254ea9', '2027-01-08 14:57:58.857'),
('stock', '01a2f5ce-7477-72e6-a591-e578a6a62dbb', '2027-01-08 14:57:58.863'),
('stock', '01a2f5ce-7478-7353-8d03-165967a71ed9', '2027-01-08 14:57:58.865'),
('stock', '01a2f5ce-747a-749f-a72f-8004027e3791', '2027-01-08 14:57:58.866');
DELETE FROM pillarbox_inbox_event_type;
INSERT INTO pillarbox_inbox_event_type VALUES
('billing', 'order.placed', 1, NULL, '{"orders":{"store.pay":null}}'),
('stock', 'order.placed', 1, NULL, '{"orders":{"store.reserve":null}}');
DELETE FROM pillarbox_inbox_hold;
INSERT INTO pillarbox_inbox_hold VALUES
(388781298511857742, 'billing', 'orders', NULL, '2027-01-08 14:57:58.818', '', 0, NULL, 0, 0, '2027-01-08 14:57:58.818'),
(388781298511857742, 'stock', 'orders', '2027-01-08 14:57:59.026', '2027-01-08 14:57:58.860', '', 0, NULL, 1, 0, '2027-01-08 14:57:58.860');
DELETE FROM pillarbox_inbox_parked;
INSERT INTO pillarbox_inbox_parked VALUES
(388781298511857742, 'billing', 1, '01a2f5ce-7476-7486-a277-4f54ff85ca22', 'DEAD', '2027-01-08 14:57:58.819', 217, 'orders', '3/1', 'order.placed', 'order', '0', 1, '2027-01-08 14:57:58.819', NULL, 'KeyError: ''total''', 'Traceback (most recent call last):
  File "/srv/shop/store.py", line 48, in pay
    fail_for_order_3(event)
  File "/srv/shop/store.py", line 36, in fail_for_order_3
    raise KeyError("total")
KeyError: ''total''', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2f5ce-7476-7486-a277-4f54ff85ca22","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-08T14:57:57.878311Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a337d'),
(388781298511857742, 'billing', 2, '01a2f5ce-7479-71c7-9a30-7fde137f95be', 'HELD', '2027-01-08 14:57:58.819', 217, 'orders', '3/2', 'order.placed', 'order', '0', 0, NULL, NULL, '', '', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2f5ce-7479-71c7-9a30-7fde137f95be","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-08T14:57:57.881156Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a367d'),
(388781298511857742, 'stock', 1, '01a2f5ce-7476-7486-a277-4f54ff85ca22', 'RETRY', '2027-01-08 14:57:58.860', 217, 'orders', '3/1', 'order.placed', 'order', '0', 1, '2027-01-08 14:57:58.860', NULL, 'KeyError: ''total''', 'Traceback (most recent call last):
  File "/srv/shop/store.py", line 42, in reserve
    fail_for_order_3(event)
  File "/srv/shop/store.py", line 36, in fail_for_order_3
    raise KeyError("total")
KeyError: ''total''', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2f5ce-7476-7486-a277-4f54ff85ca22","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-08T14:57:57.878311Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a337d'),
(388781298511857742, 'stock', 2, '01a2f5ce-7479-71c7-9a30-7fde137f95be', 'HELD', '2027-01-08 14:57:58.860', 217, 'orders', '3/2', 'order.placed', 'order', '0', 0, NULL, NULL, '', '', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2f5ce-7479-71c7-9a30-7fde137f95be","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-08T14:57:57.881156Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a367d');
DELETE FROM pillarbox_inbox_pruning;
INSERT INTO pillarbox_inbox_pruning VALUES
('billing', '2027-01-08 14:58:00.648', '', '2027-01-08 14:58:00.649', ''),
('stock', '2027-01-08 14:58:00.639', '', '2027-01-08 14:58:00.640', '');
DELETE FROM pillarbox_inbox_revision;
INSERT INTO pillarbox_inbox_revision VALUES
(1),
(2);
DELETE FROM pillarbox_meta;
INSERT INTO pillarbox_meta VALUES
(1, 1, 16, 'sha256-60', 'polling');
DELETE FROM pillarbox_parked;
INSERT INTO pillarbox_parked VALUES
(1, 483324709114861553, 13, 0, 'SCHEDULED', '2100-01-01 00:00:00.000000', 0, NULL, '', '2027-01-08 14:58:00.982', 0, 126497359735365774),
(10, 334477765055357002, 9, 0, 'DEAD', NULL, 1, 'rejected', 'permanent: the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.', '2027-01-08 14:57:58.768', 0, 126497359735365774),
(10, 334477765055357002, 10, 0, 'HELD', NULL, 0, NULL, 'held: waiting for event row 9, which has the same key', '2027-01-08 14:57:58.768', 0, 126497359735365774);
DELETE FROM pillarbox_partition;
INSERT INTO pillarbox_partition VALUES
(0, '', 2, 1947912889194567253, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(1, '', 2, 2085292801992553354, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(2, '', 2, 891154356975901396, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(3, '', 2, 1564639607533014585, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(4, '', 2, 2548455516668851714, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(5, '', 2, 1258891954390578782, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(6, '', 2, 1063963381226472518, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(7, '', 2, 1117952657689832607, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(8, '', 2, 582294075014545620, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(9, '', 2, 657038193893655231, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(10, '', 2, 900185373326592602, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(11, '', 2, 4428820100685073230, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(12, '', 2, 416353552616785159, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(13, '', 2, 476167587691998857, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(14, '', 2, 2201866131769473931, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(15, '', 2, 1070730813624470322, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0);
DELETE FROM pillarbox_ready;
INSERT INTO pillarbox_ready VALUES
(3, 12, 0, 432009897232336627, 0, 0),
(4, 14, 0, 90108592966830404, 0, 0),
(8, 15, 0, 150554828103330088, 0, 0),
(12, 16, 0, 118169245399872620, 0, 0),
(14, 11, 0, 956792697637953902, 0, 0);
DELETE FROM pillarbox_receipt;
INSERT INTO pillarbox_receipt VALUES
(1, 0, '2027-01-08 14:57:58.769', 'vm-19314-5a16e5a0ae', 1, 3, 0),
(2, 0, '2027-01-08 14:57:58.769', 'vm-19314-5a16e5a0ae', 1, 14, 0),
(3, 0, '2027-01-08 14:57:58.769', 'vm-19314-5a16e5a0ae', 1, 14, 1),
(4, 0, '2027-01-08 14:57:58.769', 'vm-19314-5a16e5a0ae', 1, 3, 1),
(5, 0, '2027-01-08 14:57:58.769', 'vm-19314-5a16e5a0ae', 1, 14, 2),
(6, 0, '2027-01-08 14:57:58.769', 'vm-19314-5a16e5a0ae', 1, 14, 3),
(7, 0, '2027-01-08 14:57:58.769', 'vm-19314-5a16e5a0ae', 1, 3, 2),
(8, 0, '2027-01-08 14:57:58.769', 'vm-19314-5a16e5a0ae', 1, 14, 4);
DELETE FROM pillarbox_revision;
INSERT INTO pillarbox_revision VALUES
(1),
(2);
DELETE FROM pillarbox_state;
INSERT INTO pillarbox_state VALUES
(1, 'database', '[]', 'the outbox''s database', '', '', '[]', NULL, NULL, NULL, NULL, 604800.0, '', NULL, NULL, NULL, NULL, NULL, NULL, NULL);
DELETE FROM pillarbox_stats;
INSERT INTO pillarbox_stats VALUES
('2027-01-08 14:57:00.000000', 'orders', 0, 0, 8, 1);
DELETE FROM reserved;
INSERT INTO reserved VALUES
(0),
(1),
(2),
(4),
(5),
(7);
COMMIT;
