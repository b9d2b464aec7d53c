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
(9, 0, '2027-01-05 04:59:25.598393', 'vm-14421-8f9f480bbd', 'rejected', 'the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.');
DELETE FROM pillarbox_broker_message;
INSERT INTO pillarbox_broker_message VALUES
(4, 0, '"0"', '{"id":"01a2e437-630d-704b-9c19-76a7d2a07213","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:24.813582Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a307d', '2027-01-05 04:59:25.596000'),
(4, 1, '"0"', '{"id":"01a2e437-6311-7350-b346-6ed90abd29bb","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:24.817393Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a337d', '2027-01-05 04:59:25.596000'),
(4, 2, '"0"', '{"id":"01a2e437-6313-753b-aafd-ff296ccb5a9f","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:24.819152Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a367d', '2027-01-05 04:59:25.596000'),
(15, 0, '"1"', '{"id":"01a2e437-6310-73da-b464-084a9aadeae2","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:24.816164Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', X'7b226e223a317d', '2027-01-05 04:59:25.596000'),
(15, 1, '"2"', '{"id":"01a2e437-6310-73da-b464-084a9aadebc7","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:24.816779Z","contentType":"application/json","aggregateType":"order","aggregateId":"2"}', X'7b226e223a327d', '2027-01-05 04:59:25.596000'),
(15, 2, '"1"', '{"id":"01a2e437-6311-7350-b346-6ed90abd29f8","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:24.817989Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', X'7b226e223a347d', '2027-01-05 04:59:25.596000'),
(15, 3, '"2"', '{"id":"01a2e437-6312-705f-9e7a-07082ab7f85b","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:24.818533Z","contentType":"application/json","aggregateType":"order","aggregateId":"2"}', X'7b226e223a357d', '2027-01-05 04:59:25.596000'),
(15, 4, '"1"', '{"id":"01a2e437-6313-753b-aafd-ff296ccb5b93","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:24.819750Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', X'7b226e223a377d', '2027-01-05 04:59:25.596000');
DELETE FROM pillarbox_broker_offset;
INSERT INTO pillarbox_broker_offset VALUES
(1, 'billing', 0, '67dab9331f0d50583cc1fd65'),
(1, 'stock', 0, 'd882933750ae43d8780add7b'),
(2, 'billing', 0, '67dab9331f0d50583cc1fd65'),
(2, 'stock', 0, 'd882933750ae43d8780add7b'),
(3, 'billing', 0, '67dab9331f0d50583cc1fd65'),
(3, 'stock', 0, 'd882933750ae43d8780add7b'),
(4, 'billing', 3, '67dab9331f0d50583cc1fd65'),
(4, 'stock', 3, 'd882933750ae43d8780add7b'),
(5, 'billing', 0, '67dab9331f0d50583cc1fd65'),
(5, 'stock', 0, 'd882933750ae43d8780add7b'),
(6, 'billing', 0, '67dab9331f0d50583cc1fd65'),
(6, 'stock', 0, 'd882933750ae43d8780add7b'),
(7, 'billing', 0, '67dab9331f0d50583cc1fd65'),
(7, 'stock', 0, 'd882933750ae43d8780add7b'),
(8, 'billing', 0, '67dab9331f0d50583cc1fd65'),
(8, 'stock', 0, 'd882933750ae43d8780add7b'),
(9, 'billing', 0, '67dab9331f0d50583cc1fd65'),
(9, 'stock', 0, 'd882933750ae43d8780add7b'),
(10, 'billing', 0, '67dab9331f0d50583cc1fd65'),
(10, 'stock', 0, 'd882933750ae43d8780add7b'),
(11, 'billing', 0, '67dab9331f0d50583cc1fd65'),
(11, 'stock', 0, 'd882933750ae43d8780add7b'),
(12, 'billing', 0, '67dab9331f0d50583cc1fd65'),
(12, 'stock', 0, 'd882933750ae43d8780add7b'),
(13, 'billing', 0, '67dab9331f0d50583cc1fd65'),
(13, 'stock', 0, 'd882933750ae43d8780add7b'),
(14, 'billing', 0, '67dab9331f0d50583cc1fd65'),
(14, 'stock', 0, 'd882933750ae43d8780add7b'),
(15, 'billing', 5, '67dab9331f0d50583cc1fd65'),
(15, 'stock', 5, 'd882933750ae43d8780add7b'),
(16, 'billing', 0, '67dab9331f0d50583cc1fd65'),
(16, 'stock', 0, 'd882933750ae43d8780add7b');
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
(1, '01a2e437-630d-704b-9c19-76a7d2a07213', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a307d', '2027-01-05 04:59:24.813582', '2027-01-05 04:59:24.815'),
(2, '01a2e437-6310-73da-b464-084a9aadeae2', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a317d', '2027-01-05 04:59:24.816164', '2027-01-05 04:59:24.816'),
(3, '01a2e437-6310-73da-b464-084a9aadebc7', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a327d', '2027-01-05 04:59:24.816779', '2027-01-05 04:59:24.816'),
(4, '01a2e437-6311-7350-b346-6ed90abd29bb', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a337d', '2027-01-05 04:59:24.817393', '2027-01-05 04:59:24.817'),
(5, '01a2e437-6311-7350-b346-6ed90abd29f8', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a347d', '2027-01-05 04:59:24.817989', '2027-01-05 04:59:24.818'),
(6, '01a2e437-6312-705f-9e7a-07082ab7f85b', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a357d', '2027-01-05 04:59:24.818533', '2027-01-05 04:59:24.818'),
(7, '01a2e437-6313-753b-aafd-ff296ccb5a9f', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a367d', '2027-01-05 04:59:24.819152', '2027-01-05 04:59:24.819'),
(8, '01a2e437-6313-753b-aafd-ff296ccb5b93', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a377d', '2027-01-05 04:59:24.819750', '2027-01-05 04:59:24.819'),
(9, '01a2e437-6314-70fa-b0c1-bcb90ac30d1d', 'order.placed', 1, 'order', '10', '10', 'orders', NULL, NULL, '{', 'application/json', X'7b226e223a31307d', '2027-01-05 04:59:24.820342', '2027-01-05 04:59:24.820'),
(10, '01a2e437-6315-712e-ba9b-5c0cb9ff27a7', 'order.placed', 1, 'order', '10', '10', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a31317d', '2027-01-05 04:59:24.821223', '2027-01-05 04:59:24.821'),
(11, '01a2e437-70cd-72be-a72a-cd01d98a3d33', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a387d', '2027-01-05 04:59:28.333212', '2027-01-05 04:59:28.333'),
(12, '01a2e437-70ce-76d5-9f31-bf0c3b742a9e', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a397d', '2027-01-05 04:59:28.334569', '2027-01-05 04:59:28.334'),
(13, '01a2e437-70cf-757c-a3b8-d9bf645d1b0c', 'order.placed', 1, 'order', '12', '12', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a31327d', '2027-01-05 04:59:28.335448', '2027-01-05 04:59:28.335'),
(14, '01a2e437-70d5-73c6-b827-40b61916459f', 'shop.bill', 1, NULL, NULL, NULL, 'celery:shop/celery', NULL, NULL, '{"celeryOptions":"{\"correlation_id\":\"bill-1\",\"reply_to\":\"8eff8363-1eda-3131-bd82-7f0aaeaf2d27\",\"priority\":5,\"headers\":{\"lang\":\"py\",\"task\":\"shop.bill\",\"id\":\"bill-1\",\"shadow\":null,\"eta\":null,\"expires\":null,\"group\":null,\"group_index\":null,\"retries\":0,\"timelimit\":[null,null],\"root_id\":\"bill-1\",\"parent_id\":null,\"argsrepr\":\"(''the \\\"first\\\" 订单'',)\",\"kwargsrepr\":\"{}\",\"origin\":\"gen14415@vm\",\"ignore_result\":null,\"replaced_task_nesting\":0,\"stamped_headers\":null,\"stamps\":{}},\"content_encoding\":\"utf-8\"}","correlation_id":"bill-1"}', 'application/json', X'5b5b22746865205c2266697273745c22205c75386261325c7535333535225d2c207b7d2c207b2263616c6c6261636b73223a206e756c6c2c20226572726261636b73223a206e756c6c2c2022636861696e223a206e756c6c2c202263686f7264223a206e756c6c7d5d', '2027-01-05 04:59:28.350431', '2027-01-05 04:59:28.351'),
(15, '01a2e437-70e0-74f7-820e-9a81a832030b', 'shop.mail', 1, NULL, NULL, NULL, 'celery:shop/mail', 'mail', NULL, '{"celeryOptions":"{\"correlation_id\":\"mail-2\",\"reply_to\":\"8eff8363-1eda-3131-bd82-7f0aaeaf2d27\",\"headers\":{\"lang\":\"py\",\"task\":\"shop.mail\",\"id\":\"mail-2\",\"shadow\":null,\"eta\":null,\"expires\":null,\"group\":null,\"group_index\":null,\"retries\":0,\"timelimit\":[null,null],\"root_id\":\"mail-2\",\"parent_id\":null,\"argsrepr\":\"(2,)\",\"kwargsrepr\":\"{}\",\"origin\":\"gen14415@vm\",\"ignore_result\":null,\"replaced_task_nesting\":0,\"stamped_headers\":null,\"stamps\":{}},\"content_encoding\":\"utf-8\"}","correlation_id":"mail-2","celeryExchange":"news","celeryQueue":"mail"}', 'application/json', X'5b5b325d2c207b7d2c207b2263616c6c6261636b73223a206e756c6c2c20226572726261636b73223a206e756c6c2c2022636861696e223a206e756c6c2c202263686f7264223a206e756c6c7d5d', '2027-01-05 04:59:28.352443', '2027-01-05 04:59:28.352'),
(16, '197f4102-d76d-4c3c-8931-01af5a5f1604', 'ship', 1, NULL, NULL, NULL, 'dramatiq:default/shipping', NULL, NULL, NULL, 'application/json', X'7b2271756575655f6e616d65223a227368697070696e67222c226163746f725f6e616d65223a2273686970222c2261726773223a5b335d2c226b7761726773223a7b7d2c226f7074696f6e73223a7b7d2c226d6573736167655f6964223a2231393766343130322d643736642d346333632d383933312d303161663561356631363034222c226d6573736167655f74696d657374616d70223a313739393132353136383335327d', '2027-01-05 04:59:28.352733', '2027-01-05 04:59:28.353');
DELETE FROM pillarbox_hold;
INSERT INTO pillarbox_hold VALUES
(10, 334477765055357002, 126497359735365774, 'dead', 9, NULL, '2027-01-05 04:59:25.602', 'orders', 'permanent: the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.', NULL);
DELETE FROM pillarbox_inbox_consumer;
INSERT INTO pillarbox_inbox_consumer VALUES
('billing', 'vm-14421-16aca3', '2027-01-05 04:59:27.603', '{"broker":"database","sources":["orders"],"unused_sources":[],"event_types":["order.placed"],"all_atomic":false,"any_atomic":false,"may_drop":false,"borrows_without_transaction":false,"uptime":2.1357829309999943,"ready_seconds":0.0,"stopped":true,"interval":null,"paused":false,"confirmed_pause":"","problem":"","problem_seconds":0.04617695199999616,"rate":2.8092742539105986,"retried":0,"duplicates":0,"buffered":0,"lag":0.0,"handling":"","handling_source":"","handling_seconds":0.0,"time_limited":null,"handler_timeout":null,"workers":null,"free_workers":0,"max_parked":100000,"max_parked_bytes":1073741824,"since_applied":1.1334813839999924,"history":[[27,6,1]],"queues":{},"competing":false,"dropped_types":{},"ignored":[]}'),
('stock', 'vm-14421-0832d1', '2027-01-05 04:59:27.557', '{"broker":"database","sources":["orders"],"unused_sources":[],"event_types":["order.placed"],"all_atomic":true,"any_atomic":true,"may_drop":false,"borrows_without_transaction":false,"uptime":2.0901110519999975,"ready_seconds":0.0,"stopped":true,"interval":null,"paused":false,"confirmed_pause":"","problem":"","problem_seconds":0.08754581400000916,"rate":2.870660864770169,"retried":1,"duplicates":0,"buffered":0,"lag":0.0,"handling":"","handling_source":"","handling_seconds":0.0,"time_limited":null,"handler_timeout":null,"workers":null,"free_workers":0,"max_parked":100000,"max_parked_bytes":1073741824,"since_applied":1.0873044319999963,"history":[[27,6,1]],"queues":{},"competing":false,"dropped_types":{},"ignored":[]}');
DELETE FROM pillarbox_inbox_effect;
INSERT INTO pillarbox_inbox_effect VALUES
('83f2a452-9615-56f6-93f0-dfe16e204636', 'billing', '01a2e437-630d-704b-9c19-76a7d2a07213', 'charge', 'done', 1, '8494eb36d946eb1fb9ed4f89eee3fdfe', '2027-01-05 04:59:25.609', '2027-01-05 04:59:25.610', '{"charge":0}', NULL, NULL),
('172c6539-a27d-522c-a03a-3b162a19ed2e', 'billing', '01a2e437-6310-73da-b464-084a9aadeae2', 'charge', 'done', 1, '6c43c2850e38a2771df9b574a2992cb1', '2027-01-05 04:59:25.647', '2027-01-05 04:59:25.648', '{"charge":1}', NULL, NULL),
('09039ed0-a561-5793-a129-c6a53b3bafa9', 'billing', '01a2e437-6310-73da-b464-084a9aadebc7', 'charge', 'done', 1, '3eb929d61744c598e9e60b04791134bf', '2027-01-05 04:59:25.651', '2027-01-05 04:59:25.652', '{"charge":2}', NULL, NULL),
('c4a029d6-945b-5bc7-9e63-3dbc658b84c8', 'billing', '01a2e437-6311-7350-b346-6ed90abd29bb', 'charge', 'done', 1, '3d93ee966e9500298c722709b6b6ff2d', '2027-01-05 04:59:25.653', '2027-01-05 04:59:25.654', '{"charge":3}', NULL, NULL),
('83e02e47-52cc-50af-b895-6c154037ac66', 'billing', '01a2e437-6311-7350-b346-6ed90abd29f8', 'charge', 'done', 1, '6a1c3c154f836dabcc7ac6315605167a', '2027-01-05 04:59:25.656', '2027-01-05 04:59:25.656', '{"charge":4}', NULL, NULL),
('b790459c-8f3f-5d33-ac81-665a75544244', 'billing', '01a2e437-6312-705f-9e7a-07082ab7f85b', 'charge', 'done', 1, '758665f0ccf293a6d0ee5af602c5b277', '2027-01-05 04:59:25.667', '2027-01-05 04:59:25.668', '{"charge":5}', NULL, NULL),
('ef0e971e-0f83-57b7-89b4-1d2602ae2433', 'billing', '01a2e437-6313-753b-aafd-ff296ccb5b93', 'charge', 'done', 1, 'a4529d78eb77e48eac0d1b510c2e3eb0', '2027-01-05 04:59:25.669', '2027-01-05 04:59:25.670', '{"charge":7}', NULL, NULL);
DELETE FROM pillarbox_inbox_event;
INSERT INTO pillarbox_inbox_event VALUES
('billing', '01a2e437-630d-704b-9c19-76a7d2a07213', '2027-01-05 04:59:25.631'),
('billing', '01a2e437-6310-73da-b464-084a9aadeae2', '2027-01-05 04:59:25.649'),
('billing', '01a2e437-6310-73da-b464-084a9aadebc7', '2027-01-05 04:59:25.662'),
('billing', '01a2e437-6311-7350-b346-6ed90abd29f8', '2027-01-05 04:59:25.664'),
('billing', '01a2e437-6312-705f-9e7a-07082ab7f85b', '2027-01-05 04:59:25.672'),
('billing', '01a2e437-6313-753b-aafd-ff296ccb5b93', '2027-01-05 04:59:25.673'),
('stock', '01a2e437-630d-704b-9c19-76a7d2a07213', '2027-01-05 04:59:25.613'),
('stock', '01a2e437-6310-73da-b464-084a9aadeae2', '2027-01-05 04:59:25.614'),
('stock', '01a2e437-6310-73da-b464-084a9aadebc7', '2027-01-05 04:59:25.615'),
('stock', '01a2e437-6311-7350-b346-6ed90abd29f8', '2027-01-05 04:59:25.626'),
('stock', '01a2e437-6312-705f-9e7a-07082ab7f85b', '2027-01-05 04:59:25.628'),
('stock', '01a2e437-6313-753b-aafd-ff296ccb5b93', '2027-01-05 04:59:25.629');
DELETE FROM pillarbox_inbox_event_type;
INSERT INTO pillarbox_inbox_event_type VALUES
('billing', 'order.placed', 1, NULL),
('stock', 'order.placed', 1, NULL);
DELETE FROM pillarbox_inbox_hold;
INSERT INTO pillarbox_inbox_hold VALUES
(388781298511857742, 'billing', 'orders', NULL, '2027-01-05 04:59:25.663', '', 0, NULL, 0, 0, '2027-01-05 04:59:25.663'),
(388781298511857742, 'stock', 'orders', '2027-01-05 04:59:25.758', '2027-01-05 04:59:25.623', '', 0, NULL, 1, 0, '2027-01-05 04:59:25.623');
DELETE FROM pillarbox_inbox_parked;
INSERT INTO pillarbox_inbox_parked VALUES
(388781298511857742, 'stock', 1, '01a2e437-6311-7350-b346-6ed90abd29bb', 'RETRY', '2027-01-05 04:59:25.623', 217, 'orders', '3/1', 'order.placed', 'order', '0', 1, '2027-01-05 04:59:25.623', NULL, 'KeyError: ''total''', 'Traceback (most recent call last):
  File "/srv/shop/store.py", line 42, in reserve
    fail_for_order_3(event)
  File "/srv/shop/store.py", line 36, in fail_for_order_3
    raise KeyError("total")
KeyError: ''total''', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2e437-6311-7350-b346-6ed90abd29bb","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:24.817393Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a337d'),
(388781298511857742, 'stock', 2, '01a2e437-6313-753b-aafd-ff296ccb5a9f', 'HELD', '2027-01-05 04:59:25.623', 217, 'orders', '3/2', 'order.placed', 'order', '0', 0, NULL, NULL, '', '', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2e437-6313-753b-aafd-ff296ccb5a9f","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:24.819152Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a367d'),
(388781298511857742, 'billing', 1, '01a2e437-6311-7350-b346-6ed90abd29bb', 'DEAD', '2027-01-05 04:59:25.663', 217, 'orders', '3/1', 'order.placed', 'order', '0', 1, '2027-01-05 04:59:25.663', NULL, 'KeyError: ''total''', 'Traceback (most recent call last):
  File "/srv/shop/store.py", line 48, in pay
    fail_for_order_3(event)
  File "/srv/shop/store.py", line 36, in fail_for_order_3
    raise KeyError("total")
KeyError: ''total''', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2e437-6311-7350-b346-6ed90abd29bb","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:24.817393Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a337d'),
(388781298511857742, 'billing', 2, '01a2e437-6313-753b-aafd-ff296ccb5a9f', 'HELD', '2027-01-05 04:59:25.663', 217, 'orders', '3/2', 'order.placed', 'order', '0', 0, NULL, NULL, '', '', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2e437-6313-753b-aafd-ff296ccb5a9f","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:24.819152Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a367d');
DELETE FROM pillarbox_inbox_pruning;
INSERT INTO pillarbox_inbox_pruning VALUES
('billing', '2027-01-05 04:59:27.532', '', '2027-01-05 04:59:27.536', ''),
('stock', '2027-01-05 04:59:27.507', '', '2027-01-05 04:59:27.513', '');
DELETE FROM pillarbox_inbox_revision;
INSERT INTO pillarbox_inbox_revision VALUES
(1);
DELETE FROM pillarbox_meta;
INSERT INTO pillarbox_meta VALUES
(1, 1, 16, 'sha256-60', 'polling');
DELETE FROM pillarbox_parked;
INSERT INTO pillarbox_parked VALUES
(1, 483324709114861553, 13, 0, 'SCHEDULED', '2100-01-01 00:00:00.000000', 0, NULL, '', '2027-01-05 04:59:28.335', 0, 126497359735365774),
(10, 334477765055357002, 9, 0, 'DEAD', NULL, 1, 'rejected', 'permanent: the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.', '2027-01-05 04:59:25.602', 0, 126497359735365774),
(10, 334477765055357002, 10, 0, 'HELD', NULL, 0, NULL, 'held: waiting for event row 9, which has the same key', '2027-01-05 04:59:25.602', 0, 126497359735365774);
DELETE FROM pillarbox_partition;
INSERT INTO pillarbox_partition VALUES
(0, '', 2, 2167047817984214611, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(1, '', 2, 730944984538278192, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(2, '', 2, 2087475037228882009, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(3, '', 2, 2711668210583158519, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(4, '', 2, 493062780245081424, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(5, '', 2, 3662203563841382023, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(6, '', 2, 4610476227698412689, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(7, '', 2, 1680198854171850972, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(8, '', 2, 1964260220748998598, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(9, '', 2, 637847629932431501, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(10, '', 2, 4225438092337142859, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(11, '', 2, 4005775985003905450, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(12, '', 2, 2483578665367474990, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(13, '', 2, 1486592286909177293, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(14, '', 2, 438582278637279889, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(15, '', 2, 3060886319421910978, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0);
DELETE FROM pillarbox_ready;
INSERT INTO pillarbox_ready VALUES
(0, 14, 0, 230705182048158320, 0, 0),
(3, 12, 0, 432009897232336627, 0, 0),
(11, 16, 0, 1088625829136755851, 0, 0),
(12, 15, 0, 1126683606599349612, 0, 0),
(14, 11, 0, 956792697637953902, 0, 0);
DELETE FROM pillarbox_receipt;
INSERT INTO pillarbox_receipt VALUES
(1, 0, '2027-01-05 04:59:25.602', 'vm-14421-8f9f480bbd', 1, 3, 0),
(2, 0, '2027-01-05 04:59:25.602', 'vm-14421-8f9f480bbd', 1, 14, 0),
(3, 0, '2027-01-05 04:59:25.602', 'vm-14421-8f9f480bbd', 1, 14, 1),
(4, 0, '2027-01-05 04:59:25.602', 'vm-14421-8f9f480bbd', 1, 3, 1),
(5, 0, '2027-01-05 04:59:25.602', 'vm-14421-8f9f480bbd', 1, 14, 2),
(6, 0, '2027-01-05 04:59:25.602', 'vm-14421-8f9f480bbd', 1, 14, 3),
(7, 0, '2027-01-05 04:59:25.602', 'vm-14421-8f9f480bbd', 1, 3, 2),
(8, 0, '2027-01-05 04:59:25.602', 'vm-14421-8f9f480bbd', 1, 14, 4);
DELETE FROM pillarbox_revision;
INSERT INTO pillarbox_revision VALUES
(1);
DELETE FROM pillarbox_state;
INSERT INTO pillarbox_state VALUES
(1, 'database', '[]', 'the outbox''s database', '', '', '[]', NULL, NULL, NULL, NULL, 604800.0, '', NULL, NULL, NULL, NULL);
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
