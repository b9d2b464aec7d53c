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
(9, 0, '2027-01-05 04:59:08.231070', 'vm-13978-5650ec76ab', 'rejected', 'the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.');
DELETE FROM pillarbox_broker_message;
INSERT INTO pillarbox_broker_message VALUES
(4, 0, '"0"', '{"id":"01a2e437-1e52-763e-ac41-884e587e30f8","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:07.218503Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a307d', '2027-01-05 04:59:08.226000'),
(4, 1, '"0"', '{"id":"01a2e437-1e56-714d-9f05-c944e51c0a4f","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:07.222993Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a337d', '2027-01-05 04:59:08.226000'),
(4, 2, '"0"', '{"id":"01a2e437-1e59-77e9-9c75-23a1ccd45847","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:07.225307Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a367d', '2027-01-05 04:59:08.226000'),
(15, 0, '"1"', '{"id":"01a2e437-1e55-70cd-ae64-1ab40e35673b","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:07.221455Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', X'7b226e223a317d', '2027-01-05 04:59:08.226000'),
(15, 1, '"2"', '{"id":"01a2e437-1e56-714d-9f05-c944e51c098e","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:07.222345Z","contentType":"application/json","aggregateType":"order","aggregateId":"2"}', X'7b226e223a327d', '2027-01-05 04:59:08.226000'),
(15, 2, '"1"', '{"id":"01a2e437-1e58-77d8-9241-d42437380f86","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:07.224196Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', X'7b226e223a347d', '2027-01-05 04:59:08.226000'),
(15, 3, '"2"', '{"id":"01a2e437-1e58-77d8-9241-d42437380ff1","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:07.224782Z","contentType":"application/json","aggregateType":"order","aggregateId":"2"}', X'7b226e223a357d', '2027-01-05 04:59:08.226000'),
(15, 4, '"1"', '{"id":"01a2e437-1e59-77e9-9c75-23a1ccd458cf","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:07.225837Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', X'7b226e223a377d', '2027-01-05 04:59:08.226000');
DELETE FROM pillarbox_broker_offset;
INSERT INTO pillarbox_broker_offset VALUES
(1, 'billing', 0, '5d7aa628fb1ff38e9a32ef97'),
(1, 'stock', 0, '12a73b9804c7fe5430f551ef'),
(2, 'billing', 0, '5d7aa628fb1ff38e9a32ef97'),
(2, 'stock', 0, '12a73b9804c7fe5430f551ef'),
(3, 'billing', 0, '5d7aa628fb1ff38e9a32ef97'),
(3, 'stock', 0, '12a73b9804c7fe5430f551ef'),
(4, 'billing', 3, '5d7aa628fb1ff38e9a32ef97'),
(4, 'stock', 3, '12a73b9804c7fe5430f551ef'),
(5, 'billing', 0, '5d7aa628fb1ff38e9a32ef97'),
(5, 'stock', 0, '12a73b9804c7fe5430f551ef'),
(6, 'billing', 0, '5d7aa628fb1ff38e9a32ef97'),
(6, 'stock', 0, '12a73b9804c7fe5430f551ef'),
(7, 'billing', 0, '5d7aa628fb1ff38e9a32ef97'),
(7, 'stock', 0, '12a73b9804c7fe5430f551ef'),
(8, 'billing', 0, '5d7aa628fb1ff38e9a32ef97'),
(8, 'stock', 0, '12a73b9804c7fe5430f551ef'),
(9, 'billing', 0, '5d7aa628fb1ff38e9a32ef97'),
(9, 'stock', 0, '12a73b9804c7fe5430f551ef'),
(10, 'billing', 0, '5d7aa628fb1ff38e9a32ef97'),
(10, 'stock', 0, '12a73b9804c7fe5430f551ef'),
(11, 'billing', 0, '5d7aa628fb1ff38e9a32ef97'),
(11, 'stock', 0, '12a73b9804c7fe5430f551ef'),
(12, 'billing', 0, '5d7aa628fb1ff38e9a32ef97'),
(12, 'stock', 0, '12a73b9804c7fe5430f551ef'),
(13, 'billing', 0, '5d7aa628fb1ff38e9a32ef97'),
(13, 'stock', 0, '12a73b9804c7fe5430f551ef'),
(14, 'billing', 0, '5d7aa628fb1ff38e9a32ef97'),
(14, 'stock', 0, '12a73b9804c7fe5430f551ef'),
(15, 'billing', 5, '5d7aa628fb1ff38e9a32ef97'),
(15, 'stock', 5, '12a73b9804c7fe5430f551ef'),
(16, 'billing', 0, '5d7aa628fb1ff38e9a32ef97'),
(16, 'stock', 0, '12a73b9804c7fe5430f551ef');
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
(1, '01a2e437-1e52-763e-ac41-884e587e30f8', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a307d', '2027-01-05 04:59:07.218503', '2027-01-05 04:59:07.220'),
(2, '01a2e437-1e55-70cd-ae64-1ab40e35673b', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a317d', '2027-01-05 04:59:07.221455', '2027-01-05 04:59:07.221'),
(3, '01a2e437-1e56-714d-9f05-c944e51c098e', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a327d', '2027-01-05 04:59:07.222345', '2027-01-05 04:59:07.222'),
(4, '01a2e437-1e56-714d-9f05-c944e51c0a4f', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a337d', '2027-01-05 04:59:07.222993', '2027-01-05 04:59:07.223'),
(5, '01a2e437-1e58-77d8-9241-d42437380f86', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a347d', '2027-01-05 04:59:07.224196', '2027-01-05 04:59:07.224'),
(6, '01a2e437-1e58-77d8-9241-d42437380ff1', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a357d', '2027-01-05 04:59:07.224782', '2027-01-05 04:59:07.224'),
(7, '01a2e437-1e59-77e9-9c75-23a1ccd45847', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a367d', '2027-01-05 04:59:07.225307', '2027-01-05 04:59:07.225'),
(8, '01a2e437-1e59-77e9-9c75-23a1ccd458cf', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a377d', '2027-01-05 04:59:07.225837', '2027-01-05 04:59:07.226'),
(9, '01a2e437-1e5a-71eb-aaa1-04e4853efe19', 'order.placed', 1, 'order', '10', '10', 'orders', NULL, NULL, '{', 'application/json', X'7b226e223a31307d', '2027-01-05 04:59:07.226614', '2027-01-05 04:59:07.226'),
(10, '01a2e437-1e5b-7587-a28a-770dceaf4241', 'order.placed', 1, 'order', '10', '10', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a31317d', '2027-01-05 04:59:07.227730', '2027-01-05 04:59:07.227'),
(11, '01a2e437-2b0d-71d3-8156-c544d26e376e', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a387d', '2027-01-05 04:59:10.477380', '2027-01-05 04:59:10.477'),
(12, '01a2e437-2b0e-7755-9804-94aac2a7705a', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a397d', '2027-01-05 04:59:10.478925', '2027-01-05 04:59:10.479'),
(13, '01a2e437-2b0f-743f-affc-fde3f80ee887', 'order.placed', 1, 'order', '12', '12', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a31327d', '2027-01-05 04:59:10.479832', '2027-01-05 04:59:10.480'),
(14, '01a2e437-2b16-74e6-8e7b-480197a7dbcb', 'shop.bill', 1, NULL, NULL, NULL, '', 'celery', NULL, '{"amqpProperties":"{\"content_encoding\":\"utf-8\",\"priority\":5,\"reply_to\":\"dea619f0-6ead-3e0d-a8c7-cfa1e4f4c2fa\",\"headers\":{\"lang\":\"py\",\"task\":\"shop.bill\",\"id\":\"bill-1\",\"shadow\":null,\"eta\":null,\"expires\":null,\"group\":null,\"group_index\":null,\"retries\":0,\"timelimit\":[null,null],\"root_id\":\"bill-1\",\"parent_id\":null,\"argsrepr\":\"(''the \\\"first\\\" 订单'',)\",\"kwargsrepr\":\"{}\",\"origin\":\"gen13870@vm\",\"ignore_result\":null,\"replaced_task_nesting\":0,\"stamped_headers\":null,\"stamps\":{}}}","correlation_id":"bill-1","celeryQueue":"celery"}', 'application/json', X'5b5b22746865205c2266697273745c22205c75386261325c7535333535225d2c207b7d2c207b2263616c6c6261636b73223a206e756c6c2c20226572726261636b73223a206e756c6c2c2022636861696e223a206e756c6c2c202263686f7264223a206e756c6c7d5d', '2027-01-05 04:59:10.496641', '2027-01-05 04:59:10.497'),
(15, '01a2e437-2b22-7623-a90e-ec32d7a83a3a', 'shop.mail', 1, NULL, NULL, NULL, 'news', 'mail', NULL, '{"amqpProperties":"{\"content_encoding\":\"utf-8\",\"reply_to\":\"dea619f0-6ead-3e0d-a8c7-cfa1e4f4c2fa\",\"headers\":{\"lang\":\"py\",\"task\":\"shop.mail\",\"id\":\"mail-2\",\"shadow\":null,\"eta\":null,\"expires\":null,\"group\":null,\"group_index\":null,\"retries\":0,\"timelimit\":[null,null],\"root_id\":\"mail-2\",\"parent_id\":null,\"argsrepr\":\"(2,)\",\"kwargsrepr\":\"{}\",\"origin\":\"gen13870@vm\",\"ignore_result\":null,\"replaced_task_nesting\":0,\"stamped_headers\":null,\"stamps\":{}}}","correlation_id":"mail-2","celeryQueue":"mail"}', 'application/json', X'5b5b325d2c207b7d2c207b2263616c6c6261636b73223a206e756c6c2c20226572726261636b73223a206e756c6c2c2022636861696e223a206e756c6c2c202263686f7264223a206e756c6c7d5d', '2027-01-05 04:59:10.498232', '2027-01-05 04:59:10.498'),
(16, 'd0da1cac-eb6b-4c75-84bc-37aa6b55725a', 'ship', 1, NULL, NULL, NULL, '', 'shipping', NULL, NULL, 'application/json', X'7b2271756575655f6e616d65223a227368697070696e67222c226163746f725f6e616d65223a2273686970222c2261726773223a5b335d2c226b7761726773223a7b7d2c226f7074696f6e73223a7b7d2c226d6573736167655f6964223a2264306461316361632d656236622d346337352d383462632d333761613662353537323561222c226d6573736167655f74696d657374616d70223a313739393132353135303439387d', '2027-01-05 04:59:10.498548', '2027-01-05 04:59:10.498');
DELETE FROM pillarbox_hold;
INSERT INTO pillarbox_hold VALUES
(10, 334477765055357002, 126497359735365774, 'dead', 9, NULL, '2027-01-05 04:59:08.232', 'orders', 'permanent: the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.', NULL);
DELETE FROM pillarbox_inbox_consumer;
INSERT INTO pillarbox_inbox_consumer VALUES
('billing', 'vm-13978-d56d01', '2027-01-05 04:59:10.111', '{"broker":"database","sources":["orders"],"unused_sources":[],"event_types":["order.placed"],"all_atomic":false,"any_atomic":false,"may_drop":false,"borrows_without_transaction":false,"uptime":2.106768301000102,"stopped":true,"interval":null,"paused":false,"problem":"","problem_seconds":0.10815157700005784,"rate":2.8479638682392108,"retried":0,"duplicates":0,"buffered":0,"lag":0.0,"handling":"","handling_source":"","handling_seconds":0.0,"time_limited":null,"handler_timeout":null,"workers":null,"free_workers":0,"max_parked":100000,"max_parked_bytes":1073741824,"since_applied":1.0997994730000755,"history":[[10,6,1]],"queues":{},"competing":false,"dropped_types":{},"ignored":[]}'),
('stock', 'vm-13978-985d63', '2027-01-05 04:59:10.118', '{"broker":"database","sources":["orders"],"unused_sources":[],"event_types":["order.placed"],"all_atomic":true,"any_atomic":true,"may_drop":false,"borrows_without_transaction":false,"uptime":2.115575485999898,"stopped":true,"interval":null,"paused":false,"problem":"","problem_seconds":0.007140799999888259,"rate":2.836107735084755,"retried":1,"duplicates":0,"buffered":0,"lag":0.0,"handling":"","handling_source":"","handling_seconds":0.0,"time_limited":null,"handler_timeout":null,"workers":null,"free_workers":0,"max_parked":100000,"max_parked_bytes":1073741824,"since_applied":1.1069402729999638,"history":[[10,6,1]],"queues":{},"competing":false,"dropped_types":{},"ignored":[]}');
DELETE FROM pillarbox_inbox_effect;
INSERT INTO pillarbox_inbox_effect VALUES
('dfd077d8-e0cf-53af-858f-14b6f5a9592d', 'billing', '01a2e437-1e52-763e-ac41-884e587e30f8', 'charge', 'done', 1, 'a6398b2f3b2020d773c3a8145278d911', '2027-01-05 04:59:08.261', '2027-01-05 04:59:08.263', '{"charge":0}', NULL, NULL),
('0686bb47-1889-5581-b9c1-1ad3dbd38138', 'billing', '01a2e437-1e55-70cd-ae64-1ab40e35673b', 'charge', 'done', 1, '4c4a094199a6ab5bdac1af8e537b2866', '2027-01-05 04:59:08.265', '2027-01-05 04:59:08.266', '{"charge":1}', NULL, NULL),
('74d47826-2d87-55f3-b4b1-c8ad9516f374', 'billing', '01a2e437-1e56-714d-9f05-c944e51c098e', 'charge', 'done', 1, '49eab16c8f246cde84b3785757bcc8d1', '2027-01-05 04:59:08.271', '2027-01-05 04:59:08.272', '{"charge":2}', NULL, NULL),
('8365d427-428c-5f19-bc92-9a5dfb2c791a', 'billing', '01a2e437-1e56-714d-9f05-c944e51c0a4f', 'charge', 'done', 1, 'e629bcdc1ea8d0f24e2d946f5d457fe0', '2027-01-05 04:59:08.274', '2027-01-05 04:59:08.274', '{"charge":3}', NULL, NULL),
('6686a979-831d-56a7-8b27-9da726374773', 'billing', '01a2e437-1e58-77d8-9241-d42437380f86', 'charge', 'done', 1, 'b68df61278169c0222e3bfc3db7bf4b8', '2027-01-05 04:59:08.278', '2027-01-05 04:59:08.279', '{"charge":4}', NULL, NULL),
('fb04b8da-1283-5584-8bf5-99b0dfefb5ed', 'billing', '01a2e437-1e58-77d8-9241-d42437380ff1', 'charge', 'done', 1, '41240d1b8e7d30e2a773c052e007c082', '2027-01-05 04:59:08.282', '2027-01-05 04:59:08.284', '{"charge":5}', NULL, NULL),
('76181d71-d99e-5588-ada2-7190c03aec3c', 'billing', '01a2e437-1e59-77e9-9c75-23a1ccd458cf', 'charge', 'done', 1, 'e3748707de71ad57c2c5c9d1cfe30e00', '2027-01-05 04:59:08.286', '2027-01-05 04:59:08.287', '{"charge":7}', NULL, NULL);
DELETE FROM pillarbox_inbox_event;
INSERT INTO pillarbox_inbox_event VALUES
('billing', '01a2e437-1e52-763e-ac41-884e587e30f8', '2027-01-05 04:59:08.268'),
('billing', '01a2e437-1e55-70cd-ae64-1ab40e35673b', '2027-01-05 04:59:08.269'),
('billing', '01a2e437-1e56-714d-9f05-c944e51c098e', '2027-01-05 04:59:08.275'),
('billing', '01a2e437-1e58-77d8-9241-d42437380f86', '2027-01-05 04:59:08.281'),
('billing', '01a2e437-1e58-77d8-9241-d42437380ff1', '2027-01-05 04:59:08.289'),
('billing', '01a2e437-1e59-77e9-9c75-23a1ccd458cf', '2027-01-05 04:59:08.290'),
('stock', '01a2e437-1e52-763e-ac41-884e587e30f8', '2027-01-05 04:59:08.238'),
('stock', '01a2e437-1e55-70cd-ae64-1ab40e35673b', '2027-01-05 04:59:08.241'),
('stock', '01a2e437-1e56-714d-9f05-c944e51c098e', '2027-01-05 04:59:08.299'),
('stock', '01a2e437-1e58-77d8-9241-d42437380f86', '2027-01-05 04:59:08.305'),
('stock', '01a2e437-1e58-77d8-9241-d42437380ff1', '2027-01-05 04:59:08.307'),
('stock', '01a2e437-1e59-77e9-9c75-23a1ccd458cf', '2027-01-05 04:59:08.308');
DELETE FROM pillarbox_inbox_event_type;
INSERT INTO pillarbox_inbox_event_type VALUES
('billing', 'order.placed', 1, NULL),
('stock', 'order.placed', 1, NULL);
DELETE FROM pillarbox_inbox_hold;
INSERT INTO pillarbox_inbox_hold VALUES
(388781298511857742, 'billing', 'orders', NULL, '2027-01-05 04:59:08.279', '', 0, NULL, 0, 0, '2027-01-05 04:59:08.279'),
(388781298511857742, 'stock', 'orders', '2027-01-05 04:59:08.799', '2027-01-05 04:59:08.303', '', 0, NULL, 1, 0, '2027-01-05 04:59:08.303');
DELETE FROM pillarbox_inbox_parked;
INSERT INTO pillarbox_inbox_parked VALUES
(388781298511857742, 'billing', 1, '01a2e437-1e56-714d-9f05-c944e51c0a4f', 'DEAD', '2027-01-05 04:59:08.280', 217, 'orders', '3/1', 'order.placed', 'order', '0', 1, '2027-01-05 04:59:08.280', NULL, 'KeyError: ''total''', 'Traceback (most recent call last):
  File "/srv/shop/store.py", line 48, in pay
    fail_for_order_3(event)
  File "/srv/shop/store.py", line 36, in fail_for_order_3
    raise KeyError("total")
KeyError: ''total''', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2e437-1e56-714d-9f05-c944e51c0a4f","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:07.222993Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a337d'),
(388781298511857742, 'billing', 2, '01a2e437-1e59-77e9-9c75-23a1ccd45847', 'HELD', '2027-01-05 04:59:08.280', 217, 'orders', '3/2', 'order.placed', 'order', '0', 0, NULL, NULL, '', '', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2e437-1e59-77e9-9c75-23a1ccd45847","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:07.225307Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a367d'),
(388781298511857742, 'stock', 1, '01a2e437-1e56-714d-9f05-c944e51c0a4f', 'RETRY', '2027-01-05 04:59:08.303', 217, 'orders', '3/1', 'order.placed', 'order', '0', 1, '2027-01-05 04:59:08.303', NULL, 'KeyError: ''total''', 'Traceback (most recent call last):
  File "/srv/shop/store.py", line 42, in reserve
    fail_for_order_3(event)
  File "/srv/shop/store.py", line 36, in fail_for_order_3
    raise KeyError("total")
KeyError: ''total''', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2e437-1e56-714d-9f05-c944e51c0a4f","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:07.222993Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a337d'),
(388781298511857742, 'stock', 2, '01a2e437-1e59-77e9-9c75-23a1ccd45847', 'HELD', '2027-01-05 04:59:08.303', 217, 'orders', '3/2', 'order.placed', 'order', '0', 0, NULL, NULL, '', '', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2e437-1e59-77e9-9c75-23a1ccd45847","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:07.225307Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a367d');
DELETE FROM pillarbox_inbox_pruning;
INSERT INTO pillarbox_inbox_pruning VALUES
('billing', '2027-01-05 04:59:10.079', '', '2027-01-05 04:59:10.080', ''),
('stock', '2027-01-05 04:59:10.073', '', '2027-01-05 04:59:10.073', '');
DELETE FROM pillarbox_inbox_revision;
INSERT INTO pillarbox_inbox_revision VALUES
(1);
DELETE FROM pillarbox_meta;
INSERT INTO pillarbox_meta VALUES
(1, 1, 16, 'sha256-60', 'polling');
DELETE FROM pillarbox_parked;
INSERT INTO pillarbox_parked VALUES
(1, 483324709114861553, 13, 0, 'SCHEDULED', '2100-01-01 00:00:00.000000', 0, NULL, '', '2027-01-05 04:59:10.480', 0, 126497359735365774),
(10, 334477765055357002, 9, 0, 'DEAD', NULL, 1, 'rejected', 'permanent: the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.', '2027-01-05 04:59:08.233', 0, 126497359735365774),
(10, 334477765055357002, 10, 0, 'HELD', NULL, 0, NULL, 'held: waiting for event row 9, which has the same key', '2027-01-05 04:59:08.233', 0, 126497359735365774);
DELETE FROM pillarbox_partition;
INSERT INTO pillarbox_partition VALUES
(0, '', 2, 3452404254145409417, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(1, '', 2, 2481245081752848687, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(2, '', 2, 4036593992209692001, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(3, '', 2, 3333414479463863849, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(4, '', 2, 875074615942191979, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(5, '', 2, 581488224136921675, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(6, '', 2, 3911684083192691672, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(7, '', 2, 4051762326339652245, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(8, '', 2, 4441226104862655764, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(9, '', 2, 3691191046924418138, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(10, '', 2, 1338489955413306427, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(11, '', 2, 439343823320829533, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(12, '', 2, 1772837539446368120, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(13, '', 2, 4442147519083837572, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(14, '', 2, 3666027740921902441, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(15, '', 2, 3097433730519450748, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0);
DELETE FROM pillarbox_ready;
INSERT INTO pillarbox_ready VALUES
(3, 12, 0, 432009897232336627, 0, 0),
(3, 14, 0, 553445894228753187, 0, 0),
(14, 11, 0, 956792697637953902, 0, 0),
(15, 15, 0, 1031369149280139743, 0, 0),
(15, 16, 0, 985061079071579599, 0, 0);
DELETE FROM pillarbox_receipt;
INSERT INTO pillarbox_receipt VALUES
(1, 0, '2027-01-05 04:59:08.233', 'vm-13978-5650ec76ab', 1, 3, 0),
(2, 0, '2027-01-05 04:59:08.233', 'vm-13978-5650ec76ab', 1, 14, 0),
(3, 0, '2027-01-05 04:59:08.233', 'vm-13978-5650ec76ab', 1, 14, 1),
(4, 0, '2027-01-05 04:59:08.233', 'vm-13978-5650ec76ab', 1, 3, 1),
(5, 0, '2027-01-05 04:59:08.233', 'vm-13978-5650ec76ab', 1, 14, 2),
(6, 0, '2027-01-05 04:59:08.233', 'vm-13978-5650ec76ab', 1, 14, 3),
(7, 0, '2027-01-05 04:59:08.233', 'vm-13978-5650ec76ab', 1, 3, 2),
(8, 0, '2027-01-05 04:59:08.233', 'vm-13978-5650ec76ab', 1, 14, 4);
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
