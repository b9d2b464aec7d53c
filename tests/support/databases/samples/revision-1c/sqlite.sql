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
CREATE TABLE IF NOT EXISTS pillarbox_inbox_erasure (
    event_id VARCHAR(100) NOT NULL,
    erased_at DATETIME NOT NULL,
    PRIMARY KEY (event_id)
) WITHOUT ROWID;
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
(9, 0, '2027-01-05 04:59:01.273518', 'vm-13795-de833dec62', 'rejected', 'the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.');
DELETE FROM pillarbox_broker_message;
INSERT INTO pillarbox_broker_message VALUES
(4, 0, '"0"', '{"id":"01a2e437-040a-7315-96da-1e6e13a5a8e6","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:00.490336Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a307d', '2027-01-05 04:59:01.272000'),
(4, 1, '"0"', '{"id":"01a2e437-040e-7283-b51c-df77780fe71f","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:00.494610Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a337d', '2027-01-05 04:59:01.272000'),
(4, 2, '"0"', '{"id":"01a2e437-0410-774e-88f5-868eca0ee627","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:00.496287Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a367d', '2027-01-05 04:59:01.272000'),
(15, 0, '"1"', '{"id":"01a2e437-040d-706f-9a78-46ff257cbc25","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:00.493214Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', X'7b226e223a317d', '2027-01-05 04:59:01.272000'),
(15, 1, '"2"', '{"id":"01a2e437-040d-706f-9a78-46ff257cbced","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:00.493877Z","contentType":"application/json","aggregateType":"order","aggregateId":"2"}', X'7b226e223a327d', '2027-01-05 04:59:01.272000'),
(15, 2, '"1"', '{"id":"01a2e437-040f-721f-bb1f-9fc56c193845","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:00.495164Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', X'7b226e223a347d', '2027-01-05 04:59:01.272000'),
(15, 3, '"2"', '{"id":"01a2e437-040f-721f-bb1f-9fc56c1938e8","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:00.495752Z","contentType":"application/json","aggregateType":"order","aggregateId":"2"}', X'7b226e223a357d', '2027-01-05 04:59:01.272000'),
(15, 4, '"1"', '{"id":"01a2e437-0410-774e-88f5-868eca0ee6aa","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:00.496780Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', X'7b226e223a377d', '2027-01-05 04:59:01.272000');
DELETE FROM pillarbox_broker_offset;
INSERT INTO pillarbox_broker_offset VALUES
(1, 'billing', 0, 'c5ffedc6fd8cbc0c7b1edd41'),
(1, 'stock', 0, 'd81d7d6983edc8b3fd4b00af'),
(2, 'billing', 0, 'c5ffedc6fd8cbc0c7b1edd41'),
(2, 'stock', 0, 'd81d7d6983edc8b3fd4b00af'),
(3, 'billing', 0, 'c5ffedc6fd8cbc0c7b1edd41'),
(3, 'stock', 0, 'd81d7d6983edc8b3fd4b00af'),
(4, 'billing', 3, 'c5ffedc6fd8cbc0c7b1edd41'),
(4, 'stock', 3, 'd81d7d6983edc8b3fd4b00af'),
(5, 'billing', 0, 'c5ffedc6fd8cbc0c7b1edd41'),
(5, 'stock', 0, 'd81d7d6983edc8b3fd4b00af'),
(6, 'billing', 0, 'c5ffedc6fd8cbc0c7b1edd41'),
(6, 'stock', 0, 'd81d7d6983edc8b3fd4b00af'),
(7, 'billing', 0, 'c5ffedc6fd8cbc0c7b1edd41'),
(7, 'stock', 0, 'd81d7d6983edc8b3fd4b00af'),
(8, 'billing', 0, 'c5ffedc6fd8cbc0c7b1edd41'),
(8, 'stock', 0, 'd81d7d6983edc8b3fd4b00af'),
(9, 'billing', 0, 'c5ffedc6fd8cbc0c7b1edd41'),
(9, 'stock', 0, 'd81d7d6983edc8b3fd4b00af'),
(10, 'billing', 0, 'c5ffedc6fd8cbc0c7b1edd41'),
(10, 'stock', 0, 'd81d7d6983edc8b3fd4b00af'),
(11, 'billing', 0, 'c5ffedc6fd8cbc0c7b1edd41'),
(11, 'stock', 0, 'd81d7d6983edc8b3fd4b00af'),
(12, 'billing', 0, 'c5ffedc6fd8cbc0c7b1edd41'),
(12, 'stock', 0, 'd81d7d6983edc8b3fd4b00af'),
(13, 'billing', 0, 'c5ffedc6fd8cbc0c7b1edd41'),
(13, 'stock', 0, 'd81d7d6983edc8b3fd4b00af'),
(14, 'billing', 0, 'c5ffedc6fd8cbc0c7b1edd41'),
(14, 'stock', 0, 'd81d7d6983edc8b3fd4b00af'),
(15, 'billing', 5, 'c5ffedc6fd8cbc0c7b1edd41'),
(15, 'stock', 5, 'd81d7d6983edc8b3fd4b00af'),
(16, 'billing', 0, 'c5ffedc6fd8cbc0c7b1edd41'),
(16, 'stock', 0, 'd81d7d6983edc8b3fd4b00af');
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
(1, '01a2e437-040a-7315-96da-1e6e13a5a8e6', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a307d', '2027-01-05 04:59:00.490336', '2027-01-05 04:59:00.492'),
(2, '01a2e437-040d-706f-9a78-46ff257cbc25', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a317d', '2027-01-05 04:59:00.493214', '2027-01-05 04:59:00.493'),
(3, '01a2e437-040d-706f-9a78-46ff257cbced', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a327d', '2027-01-05 04:59:00.493877', '2027-01-05 04:59:00.494'),
(4, '01a2e437-040e-7283-b51c-df77780fe71f', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a337d', '2027-01-05 04:59:00.494610', '2027-01-05 04:59:00.494'),
(5, '01a2e437-040f-721f-bb1f-9fc56c193845', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a347d', '2027-01-05 04:59:00.495164', '2027-01-05 04:59:00.495'),
(6, '01a2e437-040f-721f-bb1f-9fc56c1938e8', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a357d', '2027-01-05 04:59:00.495752', '2027-01-05 04:59:00.495'),
(7, '01a2e437-0410-774e-88f5-868eca0ee627', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a367d', '2027-01-05 04:59:00.496287', '2027-01-05 04:59:00.496'),
(8, '01a2e437-0410-774e-88f5-868eca0ee6aa', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a377d', '2027-01-05 04:59:00.496780', '2027-01-05 04:59:00.496'),
(9, '01a2e437-0411-76f6-8a76-b56aa6495ec9', 'order.placed', 1, 'order', '10', '10', 'orders', NULL, NULL, '{', 'application/json', X'7b226e223a31307d', '2027-01-05 04:59:00.497391', '2027-01-05 04:59:00.497'),
(10, '01a2e437-0412-75d3-a067-68ce96b6e8a3', 'order.placed', 1, 'order', '10', '10', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a31317d', '2027-01-05 04:59:00.498290', '2027-01-05 04:59:00.498'),
(11, '01a2e437-0ed4-7020-a4c0-0d53287df878', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a387d', '2027-01-05 04:59:03.252765', '2027-01-05 04:59:03.253'),
(12, '01a2e437-0ed6-7674-b28a-5a7fbdd4d9be', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a397d', '2027-01-05 04:59:03.254423', '2027-01-05 04:59:03.254'),
(13, '01a2e437-0ed7-70c3-a56f-846f441efc5f', 'order.placed', 1, 'order', '12', '12', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a31327d', '2027-01-05 04:59:03.255642', '2027-01-05 04:59:03.255'),
(14, '01a2e437-0edf-7720-942b-ece8709ab6a2', 'shop.bill', 1, NULL, NULL, NULL, '', 'celery', NULL, '{"amqpProperties":"{\"content_encoding\":\"utf-8\",\"priority\":5,\"reply_to\":\"cf9b9b5b-491a-338f-8afb-1f8eddd3733d\",\"headers\":{\"lang\":\"py\",\"task\":\"shop.bill\",\"id\":\"bill-1\",\"shadow\":null,\"eta\":null,\"expires\":null,\"group\":null,\"group_index\":null,\"retries\":0,\"timelimit\":[null,null],\"root_id\":\"bill-1\",\"parent_id\":null,\"argsrepr\":\"(''the \\\"first\\\" 订单'',)\",\"kwargsrepr\":\"{}\",\"origin\":\"gen13460@vm\",\"ignore_result\":null,\"replaced_task_nesting\":0,\"stamped_headers\":null,\"stamps\":{}}}","correlation_id":"bill-1","celeryQueue":"celery"}', 'application/json', X'5b5b22746865205c2266697273745c22205c75386261325c7535333535225d2c207b7d2c207b2263616c6c6261636b73223a206e756c6c2c20226572726261636b73223a206e756c6c2c2022636861696e223a206e756c6c2c202263686f7264223a206e756c6c7d5d', '2027-01-05 04:59:03.275004', '2027-01-05 04:59:03.276'),
(15, '01a2e437-0eec-710f-9dc5-a139984da70d', 'shop.mail', 1, NULL, NULL, NULL, 'news', 'mail', NULL, '{"amqpProperties":"{\"content_encoding\":\"utf-8\",\"reply_to\":\"cf9b9b5b-491a-338f-8afb-1f8eddd3733d\",\"headers\":{\"lang\":\"py\",\"task\":\"shop.mail\",\"id\":\"mail-2\",\"shadow\":null,\"eta\":null,\"expires\":null,\"group\":null,\"group_index\":null,\"retries\":0,\"timelimit\":[null,null],\"root_id\":\"mail-2\",\"parent_id\":null,\"argsrepr\":\"(2,)\",\"kwargsrepr\":\"{}\",\"origin\":\"gen13460@vm\",\"ignore_result\":null,\"replaced_task_nesting\":0,\"stamped_headers\":null,\"stamps\":{}}}","correlation_id":"mail-2","celeryQueue":"mail"}', 'application/json', X'5b5b325d2c207b7d2c207b2263616c6c6261636b73223a206e756c6c2c20226572726261636b73223a206e756c6c2c2022636861696e223a206e756c6c2c202263686f7264223a206e756c6c7d5d', '2027-01-05 04:59:03.276697', '2027-01-05 04:59:03.276'),
(16, '6bfac6d7-8f38-4528-a96c-e10d25aa39ee', 'ship', 1, NULL, NULL, NULL, '', 'shipping', NULL, NULL, 'application/json', X'7b2271756575655f6e616d65223a227368697070696e67222c226163746f725f6e616d65223a2273686970222c2261726773223a5b335d2c226b7761726773223a7b7d2c226f7074696f6e73223a7b7d2c226d6573736167655f6964223a2236626661633664372d386633382d343532382d613936632d653130643235616133396565222c226d6573736167655f74696d657374616d70223a313739393132353134333237367d', '2027-01-05 04:59:03.276987', '2027-01-05 04:59:03.277');
DELETE FROM pillarbox_hold;
INSERT INTO pillarbox_hold VALUES
(10, 334477765055357002, 126497359735365774, 'dead', 9, NULL, '2027-01-05 04:59:01.273', 'orders', 'permanent: the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.', NULL);
DELETE FROM pillarbox_inbox_consumer;
INSERT INTO pillarbox_inbox_consumer VALUES
('billing', 'vm-13795-529cd4', '2027-01-05 04:59:02.939', '{"broker":"database","sources":["orders"],"event_types":["order.placed"],"all_atomic":false,"any_atomic":false,"may_drop":false,"borrows_without_transaction":false,"uptime":1.7860952639999823,"stopped":true,"interval":null,"paused":false,"problem":"","problem_seconds":0.7830191040000045,"rate":4.479044405550856,"retried":0,"duplicates":0,"buffered":0,"lag":0.0,"handling":"","handling_source":"","handling_seconds":0.0,"time_limited":null,"handler_timeout":null,"workers":null,"max_parked":100000,"max_parked_bytes":1073741824,"since_applied":0.7830191040000045,"history":[[2,6,1]],"queues":{},"competing":false,"dropped_types":{},"ignored":[]}'),
('stock', 'vm-13795-ac539d', '2027-01-05 04:59:03.006', '{"broker":"database","sources":["orders"],"event_types":["order.placed"],"all_atomic":true,"any_atomic":true,"may_drop":false,"borrows_without_transaction":false,"uptime":1.8583410669999694,"stopped":true,"interval":null,"paused":false,"problem":"","problem_seconds":0.06783634700002494,"rate":4.30491482003079,"retried":1,"duplicates":0,"buffered":0,"lag":0.0,"handling":"","handling_source":"","handling_seconds":0.0,"time_limited":null,"handler_timeout":null,"workers":null,"max_parked":100000,"max_parked_bytes":1073741824,"since_applied":0.8508554510000295,"history":[[3,6,1]],"queues":{},"competing":false,"dropped_types":{},"ignored":[]}');
DELETE FROM pillarbox_inbox_effect;
INSERT INTO pillarbox_inbox_effect VALUES
('4abc2048-91ae-5395-8e24-21088fece4a6', 'billing', '01a2e437-040a-7315-96da-1e6e13a5a8e6', 'charge', 'done', 1, '57e9c398ddc1ab3b315aff75d599796f', '2027-01-05 04:59:01.298', '2027-01-05 04:59:01.299', '{"charge":0}', NULL, NULL),
('688b8aed-e795-5d2b-974e-7a2a5fb82b12', 'billing', '01a2e437-040d-706f-9a78-46ff257cbc25', 'charge', 'done', 1, '307202e3c0fc4853cde07ee7708e3e71', '2027-01-05 04:59:01.305', '2027-01-05 04:59:01.306', '{"charge":1}', NULL, NULL),
('c4e7fe57-8b9a-5098-a8c3-0f5db75d46dc', 'billing', '01a2e437-040d-706f-9a78-46ff257cbced', 'charge', 'done', 1, '72d92c96eb8f860445bedde85c64c2e4', '2027-01-05 04:59:01.308', '2027-01-05 04:59:01.309', '{"charge":2}', NULL, NULL),
('84d69b46-e993-5333-9c87-3dd73ba35e1d', 'billing', '01a2e437-040e-7283-b51c-df77780fe71f', 'charge', 'done', 1, '73681a808bdeddbec9c892b934486728', '2027-01-05 04:59:01.311', '2027-01-05 04:59:01.312', '{"charge":3}', NULL, NULL),
('c21984b3-0617-5579-b876-f0843d8b7074', 'billing', '01a2e437-040f-721f-bb1f-9fc56c193845', 'charge', 'done', 1, '75735aefec0a527ec46f75990cd247e0', '2027-01-05 04:59:01.313', '2027-01-05 04:59:01.314', '{"charge":4}', NULL, NULL),
('3fb5088a-f069-5770-b6d1-25c09d327f5f', 'billing', '01a2e437-040f-721f-bb1f-9fc56c1938e8', 'charge', 'done', 1, '031ad9faabcbb64922ac9256f940e3a7', '2027-01-05 04:59:01.316', '2027-01-05 04:59:01.316', '{"charge":5}', NULL, NULL),
('d4e9b865-b5ad-5fa1-b896-ace6ae7fed12', 'billing', '01a2e437-0410-774e-88f5-868eca0ee6aa', 'charge', 'done', 1, '8618ecbc46d2c6ba65caf384128b8deb', '2027-01-05 04:59:01.321', '2027-01-05 04:59:01.322', '{"charge":7}', NULL, NULL);
DELETE FROM pillarbox_inbox_event;
INSERT INTO pillarbox_inbox_event VALUES
('billing', '01a2e437-040a-7315-96da-1e6e13a5a8e6', '2027-01-05 04:59:01.302'),
('billing', '01a2e437-040d-706f-9a78-46ff257cbc25', '2027-01-05 04:59:01.309'),
('billing', '01a2e437-040d-706f-9a78-46ff257cbced', '2027-01-05 04:59:01.310'),
('billing', '01a2e437-040f-721f-bb1f-9fc56c193845', '2027-01-05 04:59:01.320'),
('billing', '01a2e437-040f-721f-bb1f-9fc56c1938e8', '2027-01-05 04:59:01.320'),
('billing', '01a2e437-0410-774e-88f5-868eca0ee6aa', '2027-01-05 04:59:01.323'),
('stock', '01a2e437-040a-7315-96da-1e6e13a5a8e6', '2027-01-05 04:59:01.281'),
('stock', '01a2e437-040d-706f-9a78-46ff257cbc25', '2027-01-05 04:59:01.284'),
('stock', '01a2e437-040d-706f-9a78-46ff257cbced', '2027-01-05 04:59:01.288'),
('stock', '01a2e437-040f-721f-bb1f-9fc56c193845', '2027-01-05 04:59:01.293'),
('stock', '01a2e437-040f-721f-bb1f-9fc56c1938e8', '2027-01-05 04:59:01.294'),
('stock', '01a2e437-0410-774e-88f5-868eca0ee6aa', '2027-01-05 04:59:01.295');
DELETE FROM pillarbox_inbox_event_type;
INSERT INTO pillarbox_inbox_event_type VALUES
('billing', 'order.placed', 1, NULL),
('stock', 'order.placed', 1, NULL);
DELETE FROM pillarbox_inbox_hold;
INSERT INTO pillarbox_inbox_hold VALUES
(388781298511857742, 'billing', 'orders', NULL, '2027-01-05 04:59:01.318', '', 0, NULL, 0, '2027-01-05 04:59:01.318'),
(388781298511857742, 'stock', 'orders', '2027-01-05 04:59:01.528', '2027-01-05 04:59:01.290', '', 0, NULL, 1, '2027-01-05 04:59:01.290');
DELETE FROM pillarbox_inbox_parked;
INSERT INTO pillarbox_inbox_parked VALUES
(388781298511857742, 'stock', 1, '01a2e437-040e-7283-b51c-df77780fe71f', 'RETRY', '2027-01-05 04:59:01.291', 217, 'orders', '3/1', 'order.placed', 'order', '0', 1, '2027-01-05 04:59:01.291', NULL, 'KeyError: ''total''', 'Traceback (most recent call last):
  File "/srv/shop/store.py", line 42, in reserve
    fail_for_order_3(event)
  File "/srv/shop/store.py", line 36, in fail_for_order_3
    raise KeyError("total")
KeyError: ''total''', NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2e437-040e-7283-b51c-df77780fe71f","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:00.494610Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a337d'),
(388781298511857742, 'stock', 2, '01a2e437-0410-774e-88f5-868eca0ee627', 'HELD', '2027-01-05 04:59:01.291', 217, 'orders', '3/2', 'order.placed', 'order', '0', 0, NULL, NULL, '', '', NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2e437-0410-774e-88f5-868eca0ee627","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:00.496287Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a367d'),
(388781298511857742, 'billing', 1, '01a2e437-040e-7283-b51c-df77780fe71f', 'DEAD', '2027-01-05 04:59:01.319', 217, 'orders', '3/1', 'order.placed', 'order', '0', 1, '2027-01-05 04:59:01.319', NULL, 'KeyError: ''total''', 'Traceback (most recent call last):
  File "/srv/shop/store.py", line 48, in pay
    fail_for_order_3(event)
  File "/srv/shop/store.py", line 36, in fail_for_order_3
    raise KeyError("total")
KeyError: ''total''', NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2e437-040e-7283-b51c-df77780fe71f","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:00.494610Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a337d'),
(388781298511857742, 'billing', 2, '01a2e437-0410-774e-88f5-868eca0ee627', 'HELD', '2027-01-05 04:59:01.319', 217, 'orders', '3/2', 'order.placed', 'order', '0', 0, NULL, NULL, '', '', NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2e437-0410-774e-88f5-868eca0ee627","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:00.496287Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a367d');
DELETE FROM pillarbox_inbox_pruning;
INSERT INTO pillarbox_inbox_pruning VALUES
('billing', '2027-01-05 04:59:02.913', '', '2027-01-05 04:59:02.913', ''),
('stock', '2027-01-05 04:59:02.909', '', '2027-01-05 04:59:02.909', '');
DELETE FROM pillarbox_inbox_revision;
INSERT INTO pillarbox_inbox_revision VALUES
(1);
DELETE FROM pillarbox_meta;
INSERT INTO pillarbox_meta VALUES
(1, 1, 16, 'sha256-60', 'polling');
DELETE FROM pillarbox_parked;
INSERT INTO pillarbox_parked VALUES
(1, 483324709114861553, 13, 0, 'SCHEDULED', '2100-01-01 00:00:00.000000', 0, NULL, '', '2027-01-05 04:59:03.256', 0, 126497359735365774),
(10, 334477765055357002, 9, 0, 'DEAD', NULL, 1, 'rejected', 'permanent: the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.', '2027-01-05 04:59:01.275', 0, 126497359735365774),
(10, 334477765055357002, 10, 0, 'HELD', NULL, 0, NULL, 'held: waiting for event row 9, which has the same key', '2027-01-05 04:59:01.275', 0, 126497359735365774);
DELETE FROM pillarbox_partition;
INSERT INTO pillarbox_partition VALUES
(0, '', 2, 4325928209393052684, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(1, '', 2, 3127594421225855516, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(2, '', 2, 3642891352892913404, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(3, '', 2, 4017669316928029390, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(4, '', 2, 1069553696749614290, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(5, '', 2, 3086917632070026693, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(6, '', 2, 262701376486169464, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(7, '', 2, 633242334064285401, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(8, '', 2, 4542349866625831672, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(9, '', 2, 1319772171265282105, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(10, '', 2, 2346557838115001508, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(11, '', 2, 2912039087446372257, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(12, '', 2, 1620240749248957363, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(13, '', 2, 1326755959846077778, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(14, '', 2, 3524654872449602254, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(15, '', 2, 4045975013216263304, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0);
DELETE FROM pillarbox_ready;
INSERT INTO pillarbox_ready VALUES
(3, 12, 0, 432009897232336627, 0, 0),
(8, 15, 0, 284770530786708792, 0, 0),
(9, 16, 0, 9941105206365769, 0, 0),
(11, 14, 0, 867901710790942075, 0, 0),
(14, 11, 0, 956792697637953902, 0, 0);
DELETE FROM pillarbox_receipt;
INSERT INTO pillarbox_receipt VALUES
(1, 0, '2027-01-05 04:59:01.275', 'vm-13795-de833dec62', 1, 3, 0),
(2, 0, '2027-01-05 04:59:01.275', 'vm-13795-de833dec62', 1, 14, 0),
(3, 0, '2027-01-05 04:59:01.275', 'vm-13795-de833dec62', 1, 14, 1),
(4, 0, '2027-01-05 04:59:01.275', 'vm-13795-de833dec62', 1, 3, 1),
(5, 0, '2027-01-05 04:59:01.275', 'vm-13795-de833dec62', 1, 14, 2),
(6, 0, '2027-01-05 04:59:01.275', 'vm-13795-de833dec62', 1, 14, 3),
(7, 0, '2027-01-05 04:59:01.275', 'vm-13795-de833dec62', 1, 3, 2),
(8, 0, '2027-01-05 04:59:01.275', 'vm-13795-de833dec62', 1, 14, 4);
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
