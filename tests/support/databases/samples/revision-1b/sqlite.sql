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
    PRIMARY KEY (consumer, source)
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
(9, 0, '2027-01-05 04:58:45.650463', 'vm-12173-5f06541c4b', 'rejected', 'the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.');
DELETE FROM pillarbox_broker_message;
INSERT INTO pillarbox_broker_message VALUES
(4, 0, '"0"', '{"id":"01a2e436-c6aa-7599-b681-6ab99e3e71d8","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:58:44.778360Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a307d', '2027-01-05 04:58:45.650000'),
(4, 1, '"0"', '{"id":"01a2e436-c6b0-7137-9e00-1f73aee11f34","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:58:44.784978Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a337d', '2027-01-05 04:58:45.650000'),
(4, 2, '"0"', '{"id":"01a2e436-c6b2-764b-a0a8-d62b4300c115","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:58:44.786698Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a367d', '2027-01-05 04:58:45.650000'),
(15, 0, '"1"', '{"id":"01a2e436-c6af-72bd-8bfc-1200dd92bfb4","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:58:44.783335Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', X'7b226e223a317d', '2027-01-05 04:58:45.650000'),
(15, 1, '"2"', '{"id":"01a2e436-c6b0-7137-9e00-1f73aee11eac","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:58:44.784186Z","contentType":"application/json","aggregateType":"order","aggregateId":"2"}', X'7b226e223a327d', '2027-01-05 04:58:45.650000'),
(15, 2, '"1"', '{"id":"01a2e436-c6b1-7798-bbba-ba688d8798d1","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:58:44.785623Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', X'7b226e223a347d', '2027-01-05 04:58:45.650000'),
(15, 3, '"2"', '{"id":"01a2e436-c6b2-764b-a0a8-d62b4300c0a9","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:58:44.786184Z","contentType":"application/json","aggregateType":"order","aggregateId":"2"}', X'7b226e223a357d', '2027-01-05 04:58:45.650000'),
(15, 4, '"1"', '{"id":"01a2e436-c6b3-7078-af2b-f3046b79e60c","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:58:44.787330Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', X'7b226e223a377d', '2027-01-05 04:58:45.650000');
DELETE FROM pillarbox_broker_offset;
INSERT INTO pillarbox_broker_offset VALUES
(1, 'billing', 0, '3d8d1cf1baf9365f5c29f84d'),
(1, 'stock', 0, 'd1a933408c1b84ac830a2990'),
(2, 'billing', 0, '3d8d1cf1baf9365f5c29f84d'),
(2, 'stock', 0, 'd1a933408c1b84ac830a2990'),
(3, 'billing', 0, '3d8d1cf1baf9365f5c29f84d'),
(3, 'stock', 0, 'd1a933408c1b84ac830a2990'),
(4, 'billing', 3, '3d8d1cf1baf9365f5c29f84d'),
(4, 'stock', 3, 'd1a933408c1b84ac830a2990'),
(5, 'billing', 0, '3d8d1cf1baf9365f5c29f84d'),
(5, 'stock', 0, 'd1a933408c1b84ac830a2990'),
(6, 'billing', 0, '3d8d1cf1baf9365f5c29f84d'),
(6, 'stock', 0, 'd1a933408c1b84ac830a2990'),
(7, 'billing', 0, '3d8d1cf1baf9365f5c29f84d'),
(7, 'stock', 0, 'd1a933408c1b84ac830a2990'),
(8, 'billing', 0, '3d8d1cf1baf9365f5c29f84d'),
(8, 'stock', 0, 'd1a933408c1b84ac830a2990'),
(9, 'billing', 0, '3d8d1cf1baf9365f5c29f84d'),
(9, 'stock', 0, 'd1a933408c1b84ac830a2990'),
(10, 'billing', 0, '3d8d1cf1baf9365f5c29f84d'),
(10, 'stock', 0, 'd1a933408c1b84ac830a2990'),
(11, 'billing', 0, '3d8d1cf1baf9365f5c29f84d'),
(11, 'stock', 0, 'd1a933408c1b84ac830a2990'),
(12, 'billing', 0, '3d8d1cf1baf9365f5c29f84d'),
(12, 'stock', 0, 'd1a933408c1b84ac830a2990'),
(13, 'billing', 0, '3d8d1cf1baf9365f5c29f84d'),
(13, 'stock', 0, 'd1a933408c1b84ac830a2990'),
(14, 'billing', 0, '3d8d1cf1baf9365f5c29f84d'),
(14, 'stock', 0, 'd1a933408c1b84ac830a2990'),
(15, 'billing', 5, '3d8d1cf1baf9365f5c29f84d'),
(15, 'stock', 5, 'd1a933408c1b84ac830a2990'),
(16, 'billing', 0, '3d8d1cf1baf9365f5c29f84d'),
(16, 'stock', 0, 'd1a933408c1b84ac830a2990');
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
(1, '01a2e436-c6aa-7599-b681-6ab99e3e71d8', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a307d', '2027-01-05 04:58:44.778360', '2027-01-05 04:58:44.782'),
(2, '01a2e436-c6af-72bd-8bfc-1200dd92bfb4', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a317d', '2027-01-05 04:58:44.783335', '2027-01-05 04:58:44.783'),
(3, '01a2e436-c6b0-7137-9e00-1f73aee11eac', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a327d', '2027-01-05 04:58:44.784186', '2027-01-05 04:58:44.784'),
(4, '01a2e436-c6b0-7137-9e00-1f73aee11f34', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a337d', '2027-01-05 04:58:44.784978', '2027-01-05 04:58:44.785'),
(5, '01a2e436-c6b1-7798-bbba-ba688d8798d1', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a347d', '2027-01-05 04:58:44.785623', '2027-01-05 04:58:44.785'),
(6, '01a2e436-c6b2-764b-a0a8-d62b4300c0a9', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a357d', '2027-01-05 04:58:44.786184', '2027-01-05 04:58:44.786'),
(7, '01a2e436-c6b2-764b-a0a8-d62b4300c115', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a367d', '2027-01-05 04:58:44.786698', '2027-01-05 04:58:44.786'),
(8, '01a2e436-c6b3-7078-af2b-f3046b79e60c', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a377d', '2027-01-05 04:58:44.787330', '2027-01-05 04:58:44.787'),
(9, '01a2e436-c6b3-7078-af2b-f3046b79e699', 'order.placed', 1, 'order', '10', '10', 'orders', NULL, NULL, '{', 'application/json', X'7b226e223a31307d', '2027-01-05 04:58:44.787907', '2027-01-05 04:58:44.788'),
(10, '01a2e436-c6b4-741c-bc02-e49c1a169af2', 'order.placed', 1, 'order', '10', '10', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a31317d', '2027-01-05 04:58:44.788937', '2027-01-05 04:58:44.789'),
(11, '01a2e436-d2d0-76dd-817a-ef67aecfed98', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a387d', '2027-01-05 04:58:47.888574', '2027-01-05 04:58:47.889'),
(12, '01a2e436-d2d1-76ab-abc7-cbda5a728b3b', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a397d', '2027-01-05 04:58:47.889977', '2027-01-05 04:58:47.890'),
(13, '01a2e436-d2d2-7578-92c2-5a6d1ff69ff3', 'order.placed', 1, 'order', '12', '12', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a31327d', '2027-01-05 04:58:47.890544', '2027-01-05 04:58:47.890'),
(14, '01a2e436-d311-72ab-805b-34f8e4e3e5b1', 'shop.bill', 1, NULL, NULL, NULL, '', 'celery', NULL, '{"amqpProperties":"{\"content_encoding\":\"utf-8\",\"priority\":5,\"reply_to\":\"b98354d1-3785-3f9b-bd14-17398a38a051\",\"headers\":{\"lang\":\"py\",\"task\":\"shop.bill\",\"id\":\"bill-1\",\"shadow\":null,\"eta\":null,\"expires\":null,\"group\":null,\"group_index\":null,\"retries\":0,\"timelimit\":[null,null],\"root_id\":\"bill-1\",\"parent_id\":null,\"argsrepr\":\"(''the \\\"first\\\" 订单'',)\",\"kwargsrepr\":\"{}\",\"origin\":\"gen12105@vm\",\"ignore_result\":null,\"replaced_task_nesting\":0,\"stamped_headers\":null,\"stamps\":{}}}","correlation_id":"bill-1","celeryQueue":"celery"}', 'application/json', X'5b5b22746865205c2266697273745c22205c75386261325c7535333535225d2c207b7d2c207b2263616c6c6261636b73223a206e756c6c2c20226572726261636b73223a206e756c6c2c2022636861696e223a206e756c6c2c202263686f7264223a206e756c6c7d5d', '2027-01-05 04:58:47.963646', '2027-01-05 04:58:47.964'),
(15, '01a2e436-d31d-7307-90fb-b62dd0319b6f', 'shop.mail', 1, NULL, NULL, NULL, 'news', 'mail', NULL, '{"amqpProperties":"{\"content_encoding\":\"utf-8\",\"reply_to\":\"b98354d1-3785-3f9b-bd14-17398a38a051\",\"headers\":{\"lang\":\"py\",\"task\":\"shop.mail\",\"id\":\"mail-2\",\"shadow\":null,\"eta\":null,\"expires\":null,\"group\":null,\"group_index\":null,\"retries\":0,\"timelimit\":[null,null],\"root_id\":\"mail-2\",\"parent_id\":null,\"argsrepr\":\"(2,)\",\"kwargsrepr\":\"{}\",\"origin\":\"gen12105@vm\",\"ignore_result\":null,\"replaced_task_nesting\":0,\"stamped_headers\":null,\"stamps\":{}}}","correlation_id":"mail-2","celeryQueue":"mail"}', 'application/json', X'5b5b325d2c207b7d2c207b2263616c6c6261636b73223a206e756c6c2c20226572726261636b73223a206e756c6c2c2022636861696e223a206e756c6c2c202263686f7264223a206e756c6c7d5d', '2027-01-05 04:58:47.965471', '2027-01-05 04:58:47.965'),
(16, '1f725832-f594-4cb6-893b-ba1e5a4fd4a8', 'ship', 1, NULL, NULL, NULL, '', 'shipping', NULL, NULL, 'application/json', X'7b2271756575655f6e616d65223a227368697070696e67222c226163746f725f6e616d65223a2273686970222c2261726773223a5b335d2c226b7761726773223a7b7d2c226f7074696f6e73223a7b7d2c226d6573736167655f6964223a2231663732353833322d663539342d346362362d383933622d626131653561346664346138222c226d6573736167655f74696d657374616d70223a313739393132353132373936357d', '2027-01-05 04:58:47.965778', '2027-01-05 04:58:47.966');
DELETE FROM pillarbox_hold;
INSERT INTO pillarbox_hold VALUES
(10, 334477765055357002, 126497359735365774, 'dead', 9, NULL, '2027-01-05 04:58:45.651', 'orders', 'permanent: the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.', NULL);
DELETE FROM pillarbox_inbox_consumer;
INSERT INTO pillarbox_inbox_consumer VALUES
('billing', 'vm-12173-119532', '2027-01-05 04:58:47.633', '{"broker":"database","sources":["orders"],"event_types":["order.placed"],"all_atomic":false,"any_atomic":false,"may_drop":false,"uptime":2.104055885999969,"stopped":true,"interval":null,"paused":false,"problem":"","problem_seconds":0.0374762249999776,"rate":3.8021803761157877,"retried":0,"duplicates":0,"buffered":0,"lag":0.0,"handling":"","handling_source":"","handling_seconds":0.0,"time_limited":null,"handler_timeout":null,"workers":null,"max_parked":100000,"max_parked_bytes":1073741824,"since_applied":1.103171771999996,"history":[[47,6,1]],"queues":{},"competing":false,"dropped_types":{},"ignored":[]}'),
('stock', 'vm-12173-aff414', '2027-01-05 04:58:47.596', '{"broker":"database","sources":["orders"],"event_types":["order.placed"],"all_atomic":true,"any_atomic":true,"may_drop":false,"uptime":2.066967378000072,"stopped":true,"interval":null,"paused":false,"problem":"","problem_seconds":0.06529530700004216,"rate":3.8704045768446185,"retried":1,"duplicates":0,"buffered":0,"lag":0.0,"handling":"","handling_source":"","handling_seconds":0.0,"time_limited":null,"handler_timeout":null,"workers":null,"max_parked":100000,"max_parked_bytes":1073741824,"since_applied":1.0656955470000185,"history":[[47,6,1]],"queues":{},"competing":false,"dropped_types":{},"ignored":[]}');
DELETE FROM pillarbox_inbox_effect;
INSERT INTO pillarbox_inbox_effect VALUES
('c47d1029-433c-5e28-8446-39a8d19c1f4a', 'billing', '01a2e436-c6aa-7599-b681-6ab99e3e71d8', 'charge', 'done', 1, 'd797e1733a917c976fd9520fd804a3a7', '2027-01-05 04:58:45.664', '2027-01-05 04:58:45.684', '{"charge":0}', NULL, NULL),
('12303c19-0b4b-5ab4-b6ea-18e8a12dc87a', 'billing', '01a2e436-c6af-72bd-8bfc-1200dd92bfb4', 'charge', 'done', 1, '34426d239ddb0623acc6185f0dbe5fd1', '2027-01-05 04:58:45.687', '2027-01-05 04:58:45.688', '{"charge":1}', NULL, NULL),
('1ef70e3e-b4b5-5faa-b5cd-f5e5276579ad', 'billing', '01a2e436-c6b0-7137-9e00-1f73aee11eac', 'charge', 'done', 1, '517a4bcce00af91357ed4e6c8c10a0c3', '2027-01-05 04:58:45.690', '2027-01-05 04:58:45.691', '{"charge":2}', NULL, NULL),
('7586044b-9e83-5de2-ba12-3cbd3ef77092', 'billing', '01a2e436-c6b0-7137-9e00-1f73aee11f34', 'charge', 'done', 1, 'a6e62cddb3d1448adc008ee9ec6ef032', '2027-01-05 04:58:45.694', '2027-01-05 04:58:45.694', '{"charge":3}', NULL, NULL),
('4aafb9cb-9f27-58a9-a7ce-accdaa94bd86', 'billing', '01a2e436-c6b1-7798-bbba-ba688d8798d1', 'charge', 'done', 1, '76d9f4ae0ed663c04451252f2c16c102', '2027-01-05 04:58:45.696', '2027-01-05 04:58:45.697', '{"charge":4}', NULL, NULL),
('9d352011-b8ba-5f67-993f-14fc3eaf1863', 'billing', '01a2e436-c6b2-764b-a0a8-d62b4300c0a9', 'charge', 'done', 1, 'c02ee69c2c2ef7565a3bc3e452257426', '2027-01-05 04:58:45.699', '2027-01-05 04:58:45.700', '{"charge":5}', NULL, NULL),
('b7fcd970-df32-5530-a17d-d1d3cfc40be1', 'billing', '01a2e436-c6b3-7078-af2b-f3046b79e60c', 'charge', 'done', 1, '594585c4409cb35d8fdcb1ae15615253', '2027-01-05 04:58:45.704', '2027-01-05 04:58:45.705', '{"charge":7}', NULL, NULL);
DELETE FROM pillarbox_inbox_event;
INSERT INTO pillarbox_inbox_event VALUES
('billing', '01a2e436-c6aa-7599-b681-6ab99e3e71d8', '2027-01-05 04:58:45.686'),
('billing', '01a2e436-c6af-72bd-8bfc-1200dd92bfb4', '2027-01-05 04:58:45.689'),
('billing', '01a2e436-c6b0-7137-9e00-1f73aee11eac', '2027-01-05 04:58:45.692'),
('billing', '01a2e436-c6b1-7798-bbba-ba688d8798d1', '2027-01-05 04:58:45.702'),
('billing', '01a2e436-c6b2-764b-a0a8-d62b4300c0a9', '2027-01-05 04:58:45.708'),
('billing', '01a2e436-c6b3-7078-af2b-f3046b79e60c', '2027-01-05 04:58:45.709'),
('stock', '01a2e436-c6aa-7599-b681-6ab99e3e71d8', '2027-01-05 04:58:45.656'),
('stock', '01a2e436-c6af-72bd-8bfc-1200dd92bfb4', '2027-01-05 04:58:45.661'),
('stock', '01a2e436-c6b0-7137-9e00-1f73aee11eac', '2027-01-05 04:58:45.662'),
('stock', '01a2e436-c6b1-7798-bbba-ba688d8798d1', '2027-01-05 04:58:45.674'),
('stock', '01a2e436-c6b2-764b-a0a8-d62b4300c0a9', '2027-01-05 04:58:45.676'),
('stock', '01a2e436-c6b3-7078-af2b-f3046b79e60c', '2027-01-05 04:58:45.676');
DELETE FROM pillarbox_inbox_event_type;
INSERT INTO pillarbox_inbox_event_type VALUES
('billing', 'order.placed', 1, NULL),
('stock', 'order.placed', 1, NULL);
DELETE FROM pillarbox_inbox_hold;
INSERT INTO pillarbox_inbox_hold VALUES
(388781298511857742, 'billing', 'orders', NULL, '2027-01-05 04:58:45.697', '', 0, NULL, 0, '2027-01-05 04:58:45.697'),
(388781298511857742, 'stock', 'orders', '2027-01-05 04:58:47.461', '2027-01-05 04:58:45.672', '', 0, NULL, 1, '2027-01-05 04:58:45.672');
DELETE FROM pillarbox_inbox_parked;
INSERT INTO pillarbox_inbox_parked VALUES
(388781298511857742, 'stock', 1, '01a2e436-c6b0-7137-9e00-1f73aee11f34', 'RETRY', '2027-01-05 04:58:45.673', 217, 'orders', '3/1', 'order.placed', 'order', '0', 1, '2027-01-05 04:58:45.673', NULL, 'KeyError: ''total''', 'Traceback (most recent call last):
  File "/srv/shop/store.py", line 42, in reserve
    fail_for_order_3(event)
  File "/srv/shop/store.py", line 36, in fail_for_order_3
    raise KeyError("total")
KeyError: ''total''', NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2e436-c6b0-7137-9e00-1f73aee11f34","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:58:44.784978Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a337d'),
(388781298511857742, 'stock', 2, '01a2e436-c6b2-764b-a0a8-d62b4300c115', 'HELD', '2027-01-05 04:58:45.673', 217, 'orders', '3/2', 'order.placed', 'order', '0', 0, NULL, NULL, '', '', NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2e436-c6b2-764b-a0a8-d62b4300c115","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:58:44.786698Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a367d'),
(388781298511857742, 'billing', 1, '01a2e436-c6b0-7137-9e00-1f73aee11f34', 'DEAD', '2027-01-05 04:58:45.698', 217, 'orders', '3/1', 'order.placed', 'order', '0', 1, '2027-01-05 04:58:45.698', NULL, 'KeyError: ''total''', 'Traceback (most recent call last):
  File "/srv/shop/store.py", line 48, in pay
    fail_for_order_3(event)
  File "/srv/shop/store.py", line 36, in fail_for_order_3
    raise KeyError("total")
KeyError: ''total''', NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2e436-c6b0-7137-9e00-1f73aee11f34","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:58:44.784978Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a337d'),
(388781298511857742, 'billing', 2, '01a2e436-c6b2-764b-a0a8-d62b4300c115', 'HELD', '2027-01-05 04:58:45.698', 217, 'orders', '3/2', 'order.placed', 'order', '0', 0, NULL, NULL, '', '', NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2e436-c6b2-764b-a0a8-d62b4300c115","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:58:44.786698Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a367d');
DELETE FROM pillarbox_inbox_pruning;
INSERT INTO pillarbox_inbox_pruning VALUES
('billing', '2027-01-05 04:58:47.550', '', '2027-01-05 04:58:47.553', ''),
('stock', '2027-01-05 04:58:47.539', '', '2027-01-05 04:58:47.540', '');
DELETE FROM pillarbox_inbox_revision;
INSERT INTO pillarbox_inbox_revision VALUES
(1);
DELETE FROM pillarbox_meta;
INSERT INTO pillarbox_meta VALUES
(1, 1, 16, 'sha256-60', 'polling');
DELETE FROM pillarbox_parked;
INSERT INTO pillarbox_parked VALUES
(1, 483324709114861553, 13, 0, 'SCHEDULED', '2100-01-01 00:00:00.000000', 0, NULL, '', '2027-01-05 04:58:47.890', 0, 126497359735365774),
(10, 334477765055357002, 9, 0, 'DEAD', NULL, 1, 'rejected', 'permanent: the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.', '2027-01-05 04:58:45.651', 0, 126497359735365774),
(10, 334477765055357002, 10, 0, 'HELD', NULL, 0, NULL, 'held: waiting for event row 9, which has the same key', '2027-01-05 04:58:45.651', 0, 126497359735365774);
DELETE FROM pillarbox_partition;
INSERT INTO pillarbox_partition VALUES
(0, '', 2, 390185826016911554, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(1, '', 2, 2930842527784689668, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(2, '', 2, 1070000390807154302, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(3, '', 2, 505783137066248973, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(4, '', 2, 1402315333010688985, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(5, '', 2, 74372582514719524, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(6, '', 2, 612745475708208859, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(7, '', 2, 929972782404931279, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(8, '', 2, 1634033417564090128, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(9, '', 2, 2938662345830930144, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(10, '', 2, 4394833663149023995, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(11, '', 2, 1097445170161363220, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(12, '', 2, 3923005409432595574, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(13, '', 2, 4377495922771733973, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(14, '', 2, 4041170748278853441, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(15, '', 2, 1613492265097500334, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0);
DELETE FROM pillarbox_ready;
INSERT INTO pillarbox_ready VALUES
(3, 12, 0, 432009897232336627, 0, 0),
(4, 16, 0, 169072323914265572, 0, 0),
(7, 15, 0, 354022249319768103, 0, 0),
(13, 14, 0, 597231798140678781, 0, 0),
(14, 11, 0, 956792697637953902, 0, 0);
DELETE FROM pillarbox_receipt;
INSERT INTO pillarbox_receipt VALUES
(1, 0, '2027-01-05 04:58:45.652', 'vm-12173-5f06541c4b', 1, 3, 0),
(2, 0, '2027-01-05 04:58:45.652', 'vm-12173-5f06541c4b', 1, 14, 0),
(3, 0, '2027-01-05 04:58:45.652', 'vm-12173-5f06541c4b', 1, 14, 1),
(4, 0, '2027-01-05 04:58:45.652', 'vm-12173-5f06541c4b', 1, 3, 1),
(5, 0, '2027-01-05 04:58:45.652', 'vm-12173-5f06541c4b', 1, 14, 2),
(6, 0, '2027-01-05 04:58:45.652', 'vm-12173-5f06541c4b', 1, 14, 3),
(7, 0, '2027-01-05 04:58:45.652', 'vm-12173-5f06541c4b', 1, 3, 2),
(8, 0, '2027-01-05 04:58:45.652', 'vm-12173-5f06541c4b', 1, 14, 4);
DELETE FROM pillarbox_revision;
INSERT INTO pillarbox_revision VALUES
(1);
DELETE FROM pillarbox_state;
INSERT INTO pillarbox_state VALUES
(1, 'database', '[]', 'the outbox''s database', '', '', '[]', NULL, NULL, NULL, 604800.0, '', NULL, NULL, NULL, NULL);
DELETE FROM pillarbox_stats;
INSERT INTO pillarbox_stats VALUES
('2027-01-05 04:58:00.000000', 'orders', 0, 0, 8, 1);
DELETE FROM reserved;
INSERT INTO reserved VALUES
(0),
(1),
(2),
(4),
(5),
(7);
COMMIT;
