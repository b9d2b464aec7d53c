CREATE TABLE IF NOT EXISTS pillarbox_revision (
    revision SMALLINT NOT NULL,
    PRIMARY KEY (revision)
) ENGINE=InnoDB ROW_FORMAT=DYNAMIC;
CREATE TABLE IF NOT EXISTS pillarbox_event (
    id BIGINT NOT NULL AUTO_INCREMENT,
    event_id VARCHAR(36) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
    event_type VARCHAR(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    schema_version INTEGER NOT NULL,
    aggregate_type VARCHAR(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    aggregate_id VARCHAR(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    event_key VARCHAR(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    destination VARCHAR(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    routing_key VARCHAR(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    more_destinations MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    headers MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    content_type VARCHAR(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    payload LONGBLOB NOT NULL,
    occurred_at DATETIME(6) NOT NULL,
    recorded_at DATETIME(6) NOT NULL,
    PRIMARY KEY (id),
    CONSTRAINT pillarbox_event_event_id UNIQUE (event_id),
    INDEX pillarbox_event_key (event_key, id),
    CHECK (MONTH(occurred_at) * DAY(occurred_at) * MONTH(recorded_at) * DAY(recorded_at) > 0)
) ENGINE=InnoDB ROW_FORMAT=DYNAMIC;
CREATE TABLE IF NOT EXISTS pillarbox_ready (
    partition_no SMALLINT NOT NULL,
    id BIGINT NOT NULL,
    destination_no SMALLINT NOT NULL,
    key_hash BIGINT NOT NULL,
    isolated_attempts SMALLINT NOT NULL DEFAULT '0',
    attempts SMALLINT NOT NULL DEFAULT '0',
    PRIMARY KEY (partition_no, id, destination_no),
    CONSTRAINT pillarbox_ready_partition CHECK (key_hash >= 0 AND partition_no = MOD(key_hash, 16))
) ENGINE=InnoDB ROW_FORMAT=DYNAMIC;
CREATE TABLE IF NOT EXISTS pillarbox_parked (
    partition_no SMALLINT NOT NULL,
    key_hash BIGINT NOT NULL,
    id BIGINT NOT NULL,
    destination_no SMALLINT NOT NULL,
    state VARCHAR(16) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
    due_at DATETIME(6),
    attempts SMALLINT NOT NULL,
    cause VARCHAR(32) CHARACTER SET ascii COLLATE ascii_bin,
    error MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    error_at DATETIME(6) NOT NULL,
    isolated_attempts SMALLINT NOT NULL DEFAULT '0',
    destination_hash BIGINT NOT NULL DEFAULT '0',
    PRIMARY KEY (partition_no, key_hash, id, destination_no),
    INDEX pillarbox_parked_due (state, due_at, partition_no, id),
    INDEX pillarbox_parked_state (state, id)
) ENGINE=InnoDB ROW_FORMAT=DYNAMIC;
CREATE TABLE IF NOT EXISTS pillarbox_partition (
    partition_no SMALLINT NOT NULL,
    owner VARCHAR(64) CHARACTER SET ascii COLLATE ascii_bin NOT NULL DEFAULT '',
    token BIGINT NOT NULL DEFAULT '0',
    nonce BIGINT NOT NULL DEFAULT '0',
    leased_until DATETIME(6) NOT NULL DEFAULT '1970-01-01 00:00:00',
    lease_ms INTEGER NOT NULL DEFAULT '0',
    low_watermark BIGINT NOT NULL DEFAULT '0',
    in_flight_max_id BIGINT NOT NULL DEFAULT '0',
    recovery_max_id BIGINT NOT NULL DEFAULT '0',
    crashes SMALLINT NOT NULL DEFAULT '0',
    PRIMARY KEY (partition_no)
) ENGINE=InnoDB ROW_FORMAT=DYNAMIC;
CREATE TABLE IF NOT EXISTS pillarbox_hold (
    partition_no SMALLINT NOT NULL,
    key_hash BIGINT NOT NULL,
    destination_hash BIGINT NOT NULL,
    mode VARCHAR(16) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
    head_id BIGINT NOT NULL,
    due_at DATETIME(6),
    since DATETIME(6) NOT NULL,
    destination VARCHAR(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    reason MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    cause VARCHAR(32) CHARACTER SET ascii COLLATE ascii_bin,
    PRIMARY KEY (partition_no, key_hash, destination_hash),
    INDEX pillarbox_hold_mode (mode, partition_no)
) ENGINE=InnoDB ROW_FORMAT=DYNAMIC;
CREATE TABLE IF NOT EXISTS pillarbox_relay (
    relay_id VARCHAR(64) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
    alive_until DATETIME(6) NOT NULL,
    lease_ms INTEGER NOT NULL,
    session_lock BIGINT,
    `role` VARCHAR(16) CHARACTER SET ascii COLLATE ascii_bin NOT NULL DEFAULT 'standalone',
    has_published BOOL,
    wants_partitions BOOL NOT NULL,
    version VARCHAR(64) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
    host VARCHAR(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    started_at DATETIME(6) NOT NULL,
    state VARCHAR(32) CHARACTER SET ascii COLLATE ascii_bin,
    state_since DATETIME(6),
    reason MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    cause VARCHAR(32) CHARACTER SET ascii COLLATE ascii_bin,
    PRIMARY KEY (relay_id)
) ENGINE=InnoDB ROW_FORMAT=DYNAMIC;
CREATE TABLE IF NOT EXISTS pillarbox_stats (
    period_start DATETIME(6) NOT NULL,
    destination VARCHAR(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    waiting BIGINT NOT NULL,
    oldest_ms BIGINT NOT NULL,
    sent BIGINT NOT NULL,
    dead BIGINT NOT NULL,
    PRIMARY KEY (period_start, destination)
) ENGINE=InnoDB ROW_FORMAT=DYNAMIC;
CREATE TABLE IF NOT EXISTS pillarbox_attempt (
    id BIGINT NOT NULL,
    destination_no SMALLINT NOT NULL,
    attempted_at DATETIME(6) NOT NULL,
    relay VARCHAR(64) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
    outcome VARCHAR(16) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
    error MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    PRIMARY KEY (id, destination_no, attempted_at)
) ENGINE=InnoDB ROW_FORMAT=DYNAMIC;
CREATE TABLE IF NOT EXISTS pillarbox_incident (
    incident_id VARCHAR(64) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
    kind VARCHAR(32) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
    reported_at DATETIME(6) NOT NULL,
    reported_by VARCHAR(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    detail MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    first_id BIGINT NOT NULL,
    last_id BIGINT NOT NULL,
    events BIGINT NOT NULL,
    affected_since DATETIME(6),
    PRIMARY KEY (incident_id),
    INDEX pillarbox_incident_kind (kind, reported_at)
) ENGINE=InnoDB ROW_FORMAT=DYNAMIC;
CREATE TABLE IF NOT EXISTS pillarbox_receipt (
    id BIGINT NOT NULL,
    destination_no SMALLINT NOT NULL,
    sent_at DATETIME(6) NOT NULL,
    relay VARCHAR(64) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
    token BIGINT NOT NULL,
    broker_partition INTEGER,
    broker_offset BIGINT,
    PRIMARY KEY (id, destination_no)
) ENGINE=InnoDB ROW_FORMAT=DYNAMIC;
CREATE TABLE IF NOT EXISTS pillarbox_repair (
    seq BIGINT NOT NULL AUTO_INCREMENT,
    id BIGINT NOT NULL,
    destination_no SMALLINT NOT NULL,
    action VARCHAR(16) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
    acted_at DATETIME(6) NOT NULL,
    acted_by VARCHAR(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    reason MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    attempts SMALLINT NOT NULL,
    cause VARCHAR(32) CHARACTER SET ascii COLLATE ascii_bin,
    error MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    PRIMARY KEY (seq),
    INDEX pillarbox_repair_event (id, destination_no)
) ENGINE=InnoDB ROW_FORMAT=DYNAMIC;
CREATE TABLE IF NOT EXISTS pillarbox_audit (
    action_id VARCHAR(64) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
    action VARCHAR(32) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
    acted_at DATETIME(6) NOT NULL,
    acted_by VARCHAR(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    subject VARCHAR(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    reason MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    affected BIGINT NOT NULL DEFAULT '0',
    outcome VARCHAR(32) CHARACTER SET ascii COLLATE ascii_bin NOT NULL DEFAULT 'done',
    detail MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    request_id VARCHAR(32) CHARACTER SET ascii COLLATE ascii_bin,
    event_id VARCHAR(100) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    cause VARCHAR(32) CHARACTER SET ascii COLLATE ascii_bin,
    retired_name VARCHAR(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    PRIMARY KEY (action_id),
    INDEX pillarbox_audit_action (action, acted_at),
    INDEX pillarbox_audit_time (acted_at)
) ENGINE=InnoDB ROW_FORMAT=DYNAMIC;
CREATE TABLE IF NOT EXISTS pillarbox_state (
    singleton SMALLINT NOT NULL,
    broker_type MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    broker_addresses MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    broker_namespace MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    broker_cluster_id MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    broker_version MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    broker_previous_ids MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    broker_database MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    broker_messages BIGINT,
    task_brokers MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    orphan_scan_id BIGINT,
    retention_seconds DOUBLE,
    pruning_error MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    last_run_at DATETIME(6),
    run_interval_seconds DOUBLE,
    debezium_connector VARCHAR(63) CHARACTER SET ascii COLLATE ascii_bin,
    debezium_waited_at DATETIME(6),
    PRIMARY KEY (singleton)
) ENGINE=InnoDB ROW_FORMAT=DYNAMIC;
CREATE TABLE IF NOT EXISTS pillarbox_meta (
    singleton SMALLINT NOT NULL,
    schema_version INTEGER NOT NULL,
    partitions SMALLINT NOT NULL,
    hash_name VARCHAR(32) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
    mode VARCHAR(16) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
    PRIMARY KEY (singleton)
) ENGINE=InnoDB ROW_FORMAT=DYNAMIC;
CREATE TABLE IF NOT EXISTS pillarbox_broker_partition (
    id BIGINT NOT NULL AUTO_INCREMENT,
    topic VARCHAR(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    partition_no SMALLINT NOT NULL,
    first_offset BIGINT NOT NULL DEFAULT '0',
    next_offset BIGINT NOT NULL DEFAULT '0',
    awaits_consumer BOOL NOT NULL DEFAULT true,
    PRIMARY KEY (id),
    CONSTRAINT pillarbox_broker_partition_topic UNIQUE (topic, partition_no)
) ENGINE=InnoDB ROW_FORMAT=DYNAMIC;
CREATE TABLE IF NOT EXISTS pillarbox_broker_message (
    partition_id BIGINT NOT NULL,
    message_offset BIGINT NOT NULL,
    message_key MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    headers MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    payload LONGBLOB NOT NULL,
    published_at DATETIME(6) NOT NULL,
    PRIMARY KEY (partition_id, message_offset)
) ENGINE=InnoDB ROW_FORMAT=DYNAMIC;
CREATE TABLE IF NOT EXISTS pillarbox_broker_offset (
    partition_id BIGINT NOT NULL,
    consumer VARCHAR(100) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    next_offset BIGINT NOT NULL,
    owner VARCHAR(64) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
    PRIMARY KEY (partition_id, consumer)
) ENGINE=InnoDB ROW_FORMAT=DYNAMIC;
CREATE TABLE IF NOT EXISTS pillarbox_broker_member (
    consumer VARCHAR(100) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    member_id VARCHAR(64) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
    topics MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    lease_ms INTEGER NOT NULL,
    renewed_at DATETIME(6) NOT NULL,
    PRIMARY KEY (consumer, member_id)
) ENGINE=InnoDB ROW_FORMAT=DYNAMIC;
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
) ENGINE=InnoDB ROW_FORMAT=DYNAMIC;
CREATE TABLE IF NOT EXISTS pillarbox_inbox_event (
    consumer VARCHAR(100) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    event_id VARCHAR(100) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    applied_at DATETIME(6),
    PRIMARY KEY (consumer, event_id)
) ENGINE=InnoDB ROW_FORMAT=DYNAMIC;
CREATE TABLE IF NOT EXISTS pillarbox_inbox_hold (
    key_hash BIGINT NOT NULL,
    consumer VARCHAR(100) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    source VARCHAR(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    due_at DATETIME(6),
    scheduled_at DATETIME(6) NOT NULL,
    claim VARCHAR(32) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
    crashes SMALLINT NOT NULL,
    missing_handler VARCHAR(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    is_retry BOOL NOT NULL DEFAULT false,
    is_shared BOOL NOT NULL DEFAULT false,
    since DATETIME(6) NOT NULL,
    PRIMARY KEY (key_hash, consumer),
    INDEX pillarbox_inbox_hold_due (consumer, is_retry, due_at)
) ENGINE=InnoDB ROW_FORMAT=DYNAMIC;
CREATE TABLE IF NOT EXISTS pillarbox_inbox_parked (
    key_hash BIGINT NOT NULL,
    consumer VARCHAR(100) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    key_position BIGINT NOT NULL,
    event_id VARCHAR(100) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    state VARCHAR(16) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
    parked_at DATETIME(6) NOT NULL,
    size INTEGER NOT NULL,
    source VARCHAR(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    origin VARCHAR(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    event_type VARCHAR(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    aggregate_type VARCHAR(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    aggregate_id VARCHAR(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    attempts SMALLINT NOT NULL,
    failed_at DATETIME(6),
    cause VARCHAR(32) CHARACTER SET ascii COLLATE ascii_bin,
    error MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    traceback MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    fingerprint BIGINT,
    min_delay INTEGER,
    regular_retry_at DATETIME(6),
    conflicting_since DATETIME(6),
    succeeded_handlers MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    message_key MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    headers MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    payload LONGBLOB NOT NULL,
    PRIMARY KEY (key_hash, consumer, key_position),
    CONSTRAINT pillarbox_inbox_parked_event UNIQUE (event_id, consumer),
    INDEX pillarbox_inbox_parked_similar (fingerprint, consumer, min_delay, failed_at, attempts),
    INDEX pillarbox_inbox_parked_state (state, consumer, parked_at, size, key_hash)
) ENGINE=InnoDB ROW_FORMAT=DYNAMIC;
CREATE TABLE IF NOT EXISTS pillarbox_inbox_repair (
    seq BIGINT NOT NULL AUTO_INCREMENT,
    consumer VARCHAR(100) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    event_id VARCHAR(100) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    action VARCHAR(16) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
    acted_at DATETIME(6) NOT NULL,
    acted_by VARCHAR(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    reason MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    attempts SMALLINT NOT NULL,
    error MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    new_event_id VARCHAR(100) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    PRIMARY KEY (seq),
    INDEX pillarbox_inbox_repair_event (event_id),
    INDEX pillarbox_inbox_repair_time (acted_at)
) ENGINE=InnoDB ROW_FORMAT=DYNAMIC;
CREATE TABLE IF NOT EXISTS pillarbox_inbox_erasure (
    event_id VARCHAR(100) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    erased_at DATETIME(6) NOT NULL,
    PRIMARY KEY (event_id),
    INDEX pillarbox_inbox_erasure_time (erased_at)
) ENGINE=InnoDB ROW_FORMAT=DYNAMIC;
CREATE TABLE IF NOT EXISTS pillarbox_inbox_consumer (
    consumer VARCHAR(100) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    instance VARCHAR(100) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    seen_at DATETIME(6) NOT NULL,
    report MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    PRIMARY KEY (consumer, instance)
) ENGINE=InnoDB ROW_FORMAT=DYNAMIC;
CREATE TABLE IF NOT EXISTS pillarbox_inbox_subscription (
    consumer VARCHAR(100) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    source VARCHAR(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    log_name VARCHAR(100) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
    next_offset BIGINT NOT NULL,
    PRIMARY KEY (consumer, source, log_name)
) ENGINE=InnoDB ROW_FORMAT=DYNAMIC;
CREATE TABLE IF NOT EXISTS pillarbox_inbox_pruning (
    consumer VARCHAR(100) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    due_at DATETIME(6) NOT NULL,
    after_event_id VARCHAR(100) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    succeeded_at DATETIME(6),
    problem MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    PRIMARY KEY (consumer)
) ENGINE=InnoDB ROW_FORMAT=DYNAMIC;
CREATE TABLE IF NOT EXISTS pillarbox_inbox_event_type (
    consumer VARCHAR(100) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    event_type VARCHAR(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    had_handler BOOL NOT NULL,
    missing_since DATETIME(6),
    PRIMARY KEY (consumer, event_type)
) ENGINE=InnoDB ROW_FORMAT=DYNAMIC;
CREATE TABLE IF NOT EXISTS pillarbox_inbox_lease (
    consumer VARCHAR(100) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    queue VARCHAR(600) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    token VARCHAR(32) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
    leased_until DATETIME(6) NOT NULL,
    lease_ms INTEGER NOT NULL,
    PRIMARY KEY (consumer, queue)
) ENGINE=InnoDB ROW_FORMAT=DYNAMIC;
CREATE TABLE IF NOT EXISTS pillarbox_inbox_effect (
    effect_id VARCHAR(36) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
    consumer VARCHAR(100) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    event_id VARCHAR(100) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    step VARCHAR(100) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    state VARCHAR(16) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
    attempts INTEGER NOT NULL,
    token VARCHAR(32) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
    started_at DATETIME(6) NOT NULL,
    finished_at DATETIME(6),
    answer MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    refusal MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    error MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    PRIMARY KEY (effect_id),
    INDEX pillarbox_inbox_effect_event (event_id),
    INDEX pillarbox_inbox_effect_state (state, started_at)
) ENGINE=InnoDB ROW_FORMAT=DYNAMIC;
CREATE TABLE IF NOT EXISTS pillarbox_inbox_audit (
    action_id VARCHAR(64) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
    action VARCHAR(32) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
    acted_at DATETIME(6) NOT NULL,
    acted_by VARCHAR(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    subject VARCHAR(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    reason MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    affected BIGINT NOT NULL DEFAULT '0',
    forced BOOL NOT NULL DEFAULT false,
    effect_id VARCHAR(36) CHARACTER SET ascii COLLATE ascii_bin,
    previous_state VARCHAR(16) CHARACTER SET ascii COLLATE ascii_bin,
    verdict VARCHAR(16) CHARACTER SET ascii COLLATE ascii_bin,
    error MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    outcome VARCHAR(32) CHARACTER SET ascii COLLATE ascii_bin NOT NULL DEFAULT 'done',
    detail MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    request_id VARCHAR(32) CHARACTER SET ascii COLLATE ascii_bin,
    event_id VARCHAR(100) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    cause VARCHAR(32) CHARACTER SET ascii COLLATE ascii_bin,
    retired_name VARCHAR(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    PRIMARY KEY (action_id),
    INDEX pillarbox_inbox_audit_action (action, acted_at),
    INDEX pillarbox_inbox_audit_effect (effect_id),
    INDEX pillarbox_inbox_audit_time (acted_at)
) ENGINE=InnoDB ROW_FORMAT=DYNAMIC;
INSERT INTO pillarbox_inbox_revision (revision) VALUES (1);
COMMIT;
CREATE TABLE reserved (n INTEGER);
BEGIN;
DELETE FROM pillarbox_attempt;
INSERT INTO pillarbox_attempt VALUES
(9, 0, '2027-01-05 04:59:43.211817', 'vm-15389-58a6286914', 'rejected', 'the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.');
DELETE FROM pillarbox_broker_message;
INSERT INTO pillarbox_broker_message VALUES
(4, 0, '"0"', '{"id":"01a2e437-a6e3-742d-b137-66dec438e37c","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:42.179609Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a307d', '2027-01-05 04:59:43.209144'),
(4, 1, '"0"', '{"id":"01a2e437-a6f0-7288-ac1b-82acbfe8f105","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:42.192298Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a337d', '2027-01-05 04:59:43.209144'),
(4, 2, '"0"', '{"id":"01a2e437-a6f3-754a-aff7-8ae82aea04a4","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:42.195491Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a367d', '2027-01-05 04:59:43.209144'),
(15, 0, '"1"', '{"id":"01a2e437-a6ec-75a6-9c49-cad34eebcf48","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:42.188472Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', X'7b226e223a317d', '2027-01-05 04:59:43.209144'),
(15, 1, '"2"', '{"id":"01a2e437-a6ee-7381-8abf-421afd36386e","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:42.190997Z","contentType":"application/json","aggregateType":"order","aggregateId":"2"}', X'7b226e223a327d', '2027-01-05 04:59:43.209144'),
(15, 2, '"1"', '{"id":"01a2e437-a6f1-76c5-b3a8-355f0b064c53","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:42.193611Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', X'7b226e223a347d', '2027-01-05 04:59:43.209144'),
(15, 3, '"2"', '{"id":"01a2e437-a6f2-7797-a4e4-b369be730517","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:42.194628Z","contentType":"application/json","aggregateType":"order","aggregateId":"2"}', X'7b226e223a357d', '2027-01-05 04:59:43.209144'),
(15, 4, '"1"', '{"id":"01a2e437-a6f4-72b0-9384-a55d84661285","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:42.196470Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', X'7b226e223a377d', '2027-01-05 04:59:43.209144');
DELETE FROM pillarbox_broker_offset;
INSERT INTO pillarbox_broker_offset VALUES
(1, 'billing', 0, '586f8e1e3c3f70a341c89762'),
(1, 'stock', 0, 'eaab2c960254cf673f625ec4'),
(2, 'billing', 0, '586f8e1e3c3f70a341c89762'),
(2, 'stock', 0, 'eaab2c960254cf673f625ec4'),
(3, 'billing', 0, '586f8e1e3c3f70a341c89762'),
(3, 'stock', 0, 'eaab2c960254cf673f625ec4'),
(4, 'billing', 3, '586f8e1e3c3f70a341c89762'),
(4, 'stock', 3, 'eaab2c960254cf673f625ec4'),
(5, 'billing', 0, '586f8e1e3c3f70a341c89762'),
(5, 'stock', 0, 'eaab2c960254cf673f625ec4'),
(6, 'billing', 0, '586f8e1e3c3f70a341c89762'),
(6, 'stock', 0, 'eaab2c960254cf673f625ec4'),
(7, 'billing', 0, '586f8e1e3c3f70a341c89762'),
(7, 'stock', 0, 'eaab2c960254cf673f625ec4'),
(8, 'billing', 0, '586f8e1e3c3f70a341c89762'),
(8, 'stock', 0, 'eaab2c960254cf673f625ec4'),
(9, 'billing', 0, '586f8e1e3c3f70a341c89762'),
(9, 'stock', 0, 'eaab2c960254cf673f625ec4'),
(10, 'billing', 0, '586f8e1e3c3f70a341c89762'),
(10, 'stock', 0, 'eaab2c960254cf673f625ec4'),
(11, 'billing', 0, '586f8e1e3c3f70a341c89762'),
(11, 'stock', 0, 'eaab2c960254cf673f625ec4'),
(12, 'billing', 0, '586f8e1e3c3f70a341c89762'),
(12, 'stock', 0, 'eaab2c960254cf673f625ec4'),
(13, 'billing', 0, '586f8e1e3c3f70a341c89762'),
(13, 'stock', 0, 'eaab2c960254cf673f625ec4'),
(14, 'billing', 0, '586f8e1e3c3f70a341c89762'),
(14, 'stock', 0, 'eaab2c960254cf673f625ec4'),
(15, 'billing', 5, '586f8e1e3c3f70a341c89762'),
(15, 'stock', 5, 'eaab2c960254cf673f625ec4'),
(16, 'billing', 0, '586f8e1e3c3f70a341c89762'),
(16, 'stock', 0, 'eaab2c960254cf673f625ec4');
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
(1, '01a2e437-a6e3-742d-b137-66dec438e37c', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a307d', '2027-01-05 04:59:42.179609', '2027-01-05 04:59:42.185228'),
(2, '01a2e437-a6ec-75a6-9c49-cad34eebcf48', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a317d', '2027-01-05 04:59:42.188472', '2027-01-05 04:59:42.189090'),
(3, '01a2e437-a6ee-7381-8abf-421afd36386e', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a327d', '2027-01-05 04:59:42.190997', '2027-01-05 04:59:42.191483'),
(4, '01a2e437-a6f0-7288-ac1b-82acbfe8f105', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a337d', '2027-01-05 04:59:42.192298', '2027-01-05 04:59:42.192607'),
(5, '01a2e437-a6f1-76c5-b3a8-355f0b064c53', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a347d', '2027-01-05 04:59:42.193611', '2027-01-05 04:59:42.193862'),
(6, '01a2e437-a6f2-7797-a4e4-b369be730517', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a357d', '2027-01-05 04:59:42.194628', '2027-01-05 04:59:42.194858'),
(7, '01a2e437-a6f3-754a-aff7-8ae82aea04a4', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a367d', '2027-01-05 04:59:42.195491', '2027-01-05 04:59:42.195710'),
(8, '01a2e437-a6f4-72b0-9384-a55d84661285', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a377d', '2027-01-05 04:59:42.196470', '2027-01-05 04:59:42.196724'),
(9, '01a2e437-a6f5-77f7-932c-8f0719193d39', 'order.placed', 1, 'order', '10', '10', 'orders', NULL, NULL, '{', 'application/json', X'7b226e223a31307d', '2027-01-05 04:59:42.197339', '2027-01-05 04:59:42.197510'),
(10, '01a2e437-a6f6-71ab-b93c-b50ff1eb77c5', 'order.placed', 1, 'order', '10', '10', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a31317d', '2027-01-05 04:59:42.198856', '2027-01-05 04:59:42.199043'),
(11, '01a2e437-b38c-7022-8545-bc3e7e1a024b', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a387d', '2027-01-05 04:59:45.420871', '2027-01-05 04:59:45.421593'),
(12, '01a2e437-b38f-7727-a49d-e677a7894847', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a397d', '2027-01-05 04:59:45.423071', '2027-01-05 04:59:45.423448'),
(13, '01a2e437-b390-73da-b0ad-79cac97c3bc3', 'order.placed', 1, 'order', '12', '12', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a31327d', '2027-01-05 04:59:45.424267', '2027-01-05 04:59:45.424909'),
(14, '01a2e437-b397-771c-b6c9-6ff7807c54d4', 'shop.bill', 1, NULL, NULL, NULL, 'celery:shop/celery', NULL, NULL, '{"celeryOptions":"{\\"correlation_id\\":\\"bill-1\\",\\"reply_to\\":\\"9c9470ab-910b-333e-8a57-3e0376f3ac3d\\",\\"priority\\":5,\\"headers\\":{\\"lang\\":\\"py\\",\\"task\\":\\"shop.bill\\",\\"id\\":\\"bill-1\\",\\"shadow\\":null,\\"eta\\":null,\\"expires\\":null,\\"group\\":null,\\"group_index\\":null,\\"retries\\":0,\\"timelimit\\":[null,null],\\"root_id\\":\\"bill-1\\",\\"parent_id\\":null,\\"argsrepr\\":\\"(''the \\\\\\"first\\\\\\" 订单'',)\\",\\"kwargsrepr\\":\\"{}\\",\\"origin\\":\\"gen15374@vm\\",\\"ignore_result\\":null,\\"replaced_task_nesting\\":0,\\"stamped_headers\\":null,\\"stamps\\":{}},\\"content_encoding\\":\\"utf-8\\"}","correlation_id":"bill-1"}', 'application/json', X'5b5b22746865205c2266697273745c22205c75386261325c7535333535225d2c207b7d2c207b2263616c6c6261636b73223a206e756c6c2c20226572726261636b73223a206e756c6c2c2022636861696e223a206e756c6c2c202263686f7264223a206e756c6c7d5d', '2027-01-05 04:59:45.439103', '2027-01-05 04:59:45.443530'),
(15, '01a2e437-b3a4-76ea-ad05-c3dc21465b30', 'shop.mail', 1, NULL, NULL, NULL, 'celery:shop/mail', 'mail', NULL, '{"celeryOptions":"{\\"correlation_id\\":\\"mail-2\\",\\"reply_to\\":\\"9c9470ab-910b-333e-8a57-3e0376f3ac3d\\",\\"headers\\":{\\"lang\\":\\"py\\",\\"task\\":\\"shop.mail\\",\\"id\\":\\"mail-2\\",\\"shadow\\":null,\\"eta\\":null,\\"expires\\":null,\\"group\\":null,\\"group_index\\":null,\\"retries\\":0,\\"timelimit\\":[null,null],\\"root_id\\":\\"mail-2\\",\\"parent_id\\":null,\\"argsrepr\\":\\"(2,)\\",\\"kwargsrepr\\":\\"{}\\",\\"origin\\":\\"gen15374@vm\\",\\"ignore_result\\":null,\\"replaced_task_nesting\\":0,\\"stamped_headers\\":null,\\"stamps\\":{}},\\"content_encoding\\":\\"utf-8\\"}","correlation_id":"mail-2","celeryExchange":"news","celeryQueue":"mail"}', 'application/json', X'5b5b325d2c207b7d2c207b2263616c6c6261636b73223a206e756c6c2c20226572726261636b73223a206e756c6c2c2022636861696e223a206e756c6c2c202263686f7264223a206e756c6c7d5d', '2027-01-05 04:59:45.444621', '2027-01-05 04:59:45.445058'),
(16, 'dac35873-1918-4443-9663-cf49f5dd963f', 'ship', 1, NULL, NULL, NULL, 'dramatiq:default/shipping', NULL, NULL, NULL, 'application/json', X'7b2271756575655f6e616d65223a227368697070696e67222c226163746f725f6e616d65223a2273686970222c2261726773223a5b335d2c226b7761726773223a7b7d2c226f7074696f6e73223a7b7d2c226d6573736167655f6964223a2264616333353837332d313931382d343434332d393636332d636634396635646439363366222c226d6573736167655f74696d657374616d70223a313739393132353138353434357d', '2027-01-05 04:59:45.445430', '2027-01-05 04:59:45.447655');
DELETE FROM pillarbox_hold;
INSERT INTO pillarbox_hold VALUES
(10, 334477765055357002, 126497359735365774, 'dead', 9, NULL, '2027-01-05 04:59:43.215281', 'orders', 'permanent: the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.', NULL);
DELETE FROM pillarbox_inbox_consumer;
INSERT INTO pillarbox_inbox_consumer VALUES
('billing', 'vm-15389-96bb7c', '2027-01-05 04:59:45.066519', '{"broker":"database","sources":["orders"],"unused_sources":[],"event_types":["order.placed"],"all_atomic":false,"any_atomic":false,"may_drop":false,"borrows_without_transaction":false,"uptime":1.9908495399999993,"ready_seconds":0.0,"stopped":true,"interval":null,"paused":false,"confirmed_pause":"","problem":"","problem_seconds":0.9892147219999288,"rate":3.013788776825396,"retried":0,"duplicates":0,"buffered":0,"lag":0.0,"handling":"","handling_source":"","handling_seconds":0.0,"time_limited":null,"handler_timeout":null,"workers":null,"free_workers":0,"max_parked":100000,"max_parked_bytes":1073741824,"since_applied":0.9892147219999288,"history":[[45,6,1]],"queues":{},"competing":false,"dropped_types":{},"ignored":[]}'),
('stock', 'vm-15389-17dfa4', '2027-01-05 04:59:45.133482', '{"broker":"database","sources":["orders"],"unused_sources":[],"event_types":["order.placed"],"all_atomic":true,"any_atomic":true,"may_drop":false,"borrows_without_transaction":false,"uptime":2.0600477689999934,"ready_seconds":0.0,"stopped":true,"interval":null,"paused":false,"confirmed_pause":"","problem":"","problem_seconds":0.05952620300001854,"rate":2.9125538204934798,"retried":1,"duplicates":0,"buffered":0,"lag":0.0,"handling":"","handling_source":"","handling_seconds":0.0,"time_limited":null,"handler_timeout":null,"workers":null,"free_workers":0,"max_parked":100000,"max_parked_bytes":1073741824,"since_applied":1.0559260109999968,"history":[[45,6,1]],"queues":{},"competing":false,"dropped_types":{},"ignored":[]}');
DELETE FROM pillarbox_inbox_effect;
INSERT INTO pillarbox_inbox_effect VALUES
('00bbc812-fea8-538c-a92d-3f148d2b2ba8', 'billing', '01a2e437-a6f2-7797-a4e4-b369be730517', 'charge', 'done', 1, 'c01b7c9521caf8cf60301f7730072561', '2027-01-05 04:59:43.314722', '2027-01-05 04:59:43.316457', '{"charge":5}', NULL, NULL),
('1545a3c7-2da4-5a64-85e0-21049011d3ba', 'billing', '01a2e437-a6f1-76c5-b3a8-355f0b064c53', 'charge', 'done', 1, '612eaaddac5f7d69068915ab2a304cb2', '2027-01-05 04:59:43.321504', '2027-01-05 04:59:43.323579', '{"charge":4}', NULL, NULL),
('2e457ede-981b-55f6-b824-ff40ab3252c2', 'billing', '01a2e437-a6e3-742d-b137-66dec438e37c', 'charge', 'done', 1, 'c5647e382d18386bd515161fd8cfe82b', '2027-01-05 04:59:43.286148', '2027-01-05 04:59:43.293399', '{"charge":0}', NULL, NULL),
('7d5f383c-f1be-5e36-a71b-7c91f3b1469a', 'billing', '01a2e437-a6f4-72b0-9384-a55d84661285', 'charge', 'done', 1, 'd32167a9de91f923745936b6c426044b', '2027-01-05 04:59:43.335154', '2027-01-05 04:59:43.338017', '{"charge":7}', NULL, NULL),
('93f54af8-d5d7-51c8-bbbb-88e6ecf03942', 'billing', '01a2e437-a6f0-7288-ac1b-82acbfe8f105', 'charge', 'done', 1, '7500db318e2414e4eab2454bab12facb', '2027-01-05 04:59:43.322375', '2027-01-05 04:59:43.324238', '{"charge":3}', NULL, NULL),
('a9f0dbab-4647-57cc-b646-f7f12c63f511', 'billing', '01a2e437-a6ee-7381-8abf-421afd36386e', 'charge', 'done', 1, 'e98b74f5b59a4ecd0aa85aae3aeb0412', '2027-01-05 04:59:43.296147', '2027-01-05 04:59:43.299368', '{"charge":2}', NULL, NULL),
('f8c1e264-a50d-5601-bfed-7055d5351c13', 'billing', '01a2e437-a6ec-75a6-9c49-cad34eebcf48', 'charge', 'done', 1, '946f019455b77704a12d8ae81377afb0', '2027-01-05 04:59:43.292380', '2027-01-05 04:59:43.304528', '{"charge":1}', NULL, NULL);
DELETE FROM pillarbox_inbox_event;
INSERT INTO pillarbox_inbox_event VALUES
('billing', '01a2e437-a6e3-742d-b137-66dec438e37c', '2027-01-05 04:59:43.314868'),
('billing', '01a2e437-a6ec-75a6-9c49-cad34eebcf48', '2027-01-05 04:59:43.314868'),
('billing', '01a2e437-a6ee-7381-8abf-421afd36386e', '2027-01-05 04:59:43.310683'),
('billing', '01a2e437-a6f1-76c5-b3a8-355f0b064c53', '2027-01-05 04:59:43.326486'),
('billing', '01a2e437-a6f2-7797-a4e4-b369be730517', '2027-01-05 04:59:43.321841'),
('billing', '01a2e437-a6f4-72b0-9384-a55d84661285', '2027-01-05 04:59:43.339676'),
('stock', '01a2e437-a6e3-742d-b137-66dec438e37c', '2027-01-05 04:59:43.269775'),
('stock', '01a2e437-a6ec-75a6-9c49-cad34eebcf48', '2027-01-05 04:59:43.267935'),
('stock', '01a2e437-a6ee-7381-8abf-421afd36386e', '2027-01-05 04:59:43.266498'),
('stock', '01a2e437-a6f1-76c5-b3a8-355f0b064c53', '2027-01-05 04:59:43.280965'),
('stock', '01a2e437-a6f2-7797-a4e4-b369be730517', '2027-01-05 04:59:43.277313'),
('stock', '01a2e437-a6f4-72b0-9384-a55d84661285', '2027-01-05 04:59:43.289310');
DELETE FROM pillarbox_inbox_event_type;
INSERT INTO pillarbox_inbox_event_type VALUES
('billing', 'order.placed', 1, NULL),
('stock', 'order.placed', 1, NULL);
DELETE FROM pillarbox_inbox_hold;
INSERT INTO pillarbox_inbox_hold VALUES
(388781298511857742, 'billing', 'orders', NULL, '2027-01-05 04:59:43.329527', '', 0, NULL, 0, 0, '2027-01-05 04:59:43.329527'),
(388781298511857742, 'stock', 'orders', '2027-01-05 04:59:43.604621', '2027-01-05 04:59:43.297621', '', 0, NULL, 1, 0, '2027-01-05 04:59:43.297621');
DELETE FROM pillarbox_inbox_parked;
INSERT INTO pillarbox_inbox_parked VALUES
(388781298511857742, 'billing', 1, '01a2e437-a6f0-7288-ac1b-82acbfe8f105', 'DEAD', '2027-01-05 04:59:43.331506', 217, 'orders', '3/1', 'order.placed', 'order', '0', 1, '2027-01-05 04:59:43.331506', NULL, 'KeyError: ''total''', 'Traceback (most recent call last):
  File "/srv/shop/store.py", line 48, in pay
    fail_for_order_3(event)
  File "/srv/shop/store.py", line 36, in fail_for_order_3
    raise KeyError("total")
KeyError: ''total''', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2e437-a6f0-7288-ac1b-82acbfe8f105","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:42.192298Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a337d'),
(388781298511857742, 'billing', 2, '01a2e437-a6f3-754a-aff7-8ae82aea04a4', 'HELD', '2027-01-05 04:59:43.331506', 217, 'orders', '3/2', 'order.placed', 'order', '0', 0, NULL, NULL, '', '', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2e437-a6f3-754a-aff7-8ae82aea04a4","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:42.195491Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a367d'),
(388781298511857742, 'stock', 1, '01a2e437-a6f0-7288-ac1b-82acbfe8f105', 'RETRY', '2027-01-05 04:59:43.304675', 217, 'orders', '3/1', 'order.placed', 'order', '0', 1, '2027-01-05 04:59:43.304675', NULL, 'KeyError: ''total''', 'Traceback (most recent call last):
  File "/srv/shop/store.py", line 42, in reserve
    fail_for_order_3(event)
  File "/srv/shop/store.py", line 36, in fail_for_order_3
    raise KeyError("total")
KeyError: ''total''', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2e437-a6f0-7288-ac1b-82acbfe8f105","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:42.192298Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a337d'),
(388781298511857742, 'stock', 2, '01a2e437-a6f3-754a-aff7-8ae82aea04a4', 'HELD', '2027-01-05 04:59:43.304675', 217, 'orders', '3/2', 'order.placed', 'order', '0', 0, NULL, NULL, '', '', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2e437-a6f3-754a-aff7-8ae82aea04a4","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:42.195491Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a367d');
DELETE FROM pillarbox_inbox_pruning;
INSERT INTO pillarbox_inbox_pruning VALUES
('billing', '2027-01-05 04:59:45.018360', '', '2027-01-05 04:59:45.018952', ''),
('stock', '2027-01-05 04:59:45.004126', '', '2027-01-05 04:59:45.004836', '');
DELETE FROM pillarbox_inbox_revision;
INSERT INTO pillarbox_inbox_revision VALUES
(1);
DELETE FROM pillarbox_meta;
INSERT INTO pillarbox_meta VALUES
(1, 1, 16, 'sha256-60', 'polling');
DELETE FROM pillarbox_parked;
INSERT INTO pillarbox_parked VALUES
(1, 483324709114861553, 13, 0, 'SCHEDULED', '2100-01-01 00:00:00', 0, NULL, '', '2027-01-05 04:59:45.425137', 0, 126497359735365774),
(10, 334477765055357002, 9, 0, 'DEAD', NULL, 1, 'rejected', 'permanent: the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.', '2027-01-05 04:59:43.217004', 0, 126497359735365774),
(10, 334477765055357002, 10, 0, 'HELD', NULL, 0, NULL, 'held: waiting for event row 9, which has the same key', '2027-01-05 04:59:43.217004', 0, 126497359735365774);
DELETE FROM pillarbox_partition;
INSERT INTO pillarbox_partition VALUES
(0, '', 2, 635885240968333886, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(1, '', 2, 702049332382443051, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(2, '', 2, 766669204371570632, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(3, '', 2, 1578121771227897684, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(4, '', 2, 1094048739107480636, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(5, '', 2, 769329695076727965, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(6, '', 2, 2211304119222892131, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(7, '', 2, 1459594120622907525, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(8, '', 2, 2169902026864989315, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(9, '', 2, 346556650876954450, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(10, '', 2, 2129075471636233512, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(11, '', 2, 587267409528442079, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(12, '', 2, 4560574081805436477, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(13, '', 2, 4040398523575051739, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(14, '', 2, 82936220606322430, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(15, '', 2, 1624266165825917049, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0);
DELETE FROM pillarbox_ready;
INSERT INTO pillarbox_ready VALUES
(3, 12, 0, 432009897232336627, 0, 0),
(6, 15, 0, 1113849945580225158, 0, 0),
(13, 16, 0, 1093813172006569117, 0, 0),
(14, 11, 0, 956792697637953902, 0, 0),
(14, 14, 0, 95922527693627646, 0, 0);
DELETE FROM pillarbox_receipt;
INSERT INTO pillarbox_receipt VALUES
(1, 0, '2027-01-05 04:59:43.219624', 'vm-15389-58a6286914', 1, 3, 0),
(2, 0, '2027-01-05 04:59:43.219624', 'vm-15389-58a6286914', 1, 14, 0),
(3, 0, '2027-01-05 04:59:43.219624', 'vm-15389-58a6286914', 1, 14, 1),
(4, 0, '2027-01-05 04:59:43.219624', 'vm-15389-58a6286914', 1, 3, 1),
(5, 0, '2027-01-05 04:59:43.219624', 'vm-15389-58a6286914', 1, 14, 2),
(6, 0, '2027-01-05 04:59:43.219624', 'vm-15389-58a6286914', 1, 14, 3),
(7, 0, '2027-01-05 04:59:43.219624', 'vm-15389-58a6286914', 1, 3, 2),
(8, 0, '2027-01-05 04:59:43.219624', 'vm-15389-58a6286914', 1, 14, 4);
DELETE FROM pillarbox_revision;
INSERT INTO pillarbox_revision VALUES
(1);
DELETE FROM pillarbox_state;
INSERT INTO pillarbox_state VALUES
(1, 'database', '[]', 'the outbox''s database', '', '', '[]', NULL, NULL, NULL, NULL, 604800.0, '', NULL, NULL, NULL, NULL);
DELETE FROM pillarbox_stats;
INSERT INTO pillarbox_stats VALUES
('2027-01-05 04:59:00', 'orders', 0, 0, 8, 1);
DELETE FROM reserved;
INSERT INTO reserved VALUES
(2),
(0),
(1),
(5),
(4),
(7);
COMMIT;
