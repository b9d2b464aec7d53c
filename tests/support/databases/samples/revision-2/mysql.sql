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
ALTER TABLE pillarbox_state ADD COLUMN pruning_archive MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin;
ALTER TABLE pillarbox_state ADD COLUMN consumer_delays MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin;
ALTER TABLE pillarbox_state ADD COLUMN consumers_checked_at DATETIME(6);
INSERT INTO pillarbox_revision (revision) SELECT MAX(revision) + 1 FROM pillarbox_revision WHERE revision = 1;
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
ALTER TABLE pillarbox_inbox_event_type ADD COLUMN handlers MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin;
ALTER TABLE pillarbox_inbox_effect ADD COLUMN aggregate_hash VARCHAR(64) CHARACTER SET ascii COLLATE ascii_bin;
INSERT INTO pillarbox_inbox_revision (revision) SELECT MAX(revision) + 1 FROM pillarbox_inbox_revision WHERE revision = 1;
COMMIT;
CREATE TABLE reserved (n INTEGER);
BEGIN;
DELETE FROM pillarbox_attempt;
INSERT INTO pillarbox_attempt VALUES
(9, 0, '2027-01-08 14:58:11.642372', 'vm-19558-726810e996', 'rejected', 'the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.');
DELETE FROM pillarbox_broker_message;
INSERT INTO pillarbox_broker_message VALUES
(4, 0, '"0"', '{"id":"01a2f5ce-a65d-76c1-bb39-26f9fa7db797","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-08T14:58:10.653567Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a307d', '2027-01-08 14:58:11.639039'),
(4, 1, '"0"', '{"id":"01a2f5ce-a666-703b-b87a-fdfcfd2c9e4d","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-08T14:58:10.662774Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a337d', '2027-01-08 14:58:11.639039'),
(4, 2, '"0"', '{"id":"01a2f5ce-a66a-7651-b4df-3a3038e3b908","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-08T14:58:10.666035Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a367d', '2027-01-08 14:58:11.639039'),
(15, 0, '"1"', '{"id":"01a2f5ce-a664-7778-951d-c2e24984ff59","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-08T14:58:10.660115Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', X'7b226e223a317d', '2027-01-08 14:58:11.639039'),
(15, 1, '"2"', '{"id":"01a2f5ce-a665-75fc-a6a1-22770138cf84","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-08T14:58:10.661623Z","contentType":"application/json","aggregateType":"order","aggregateId":"2"}', X'7b226e223a327d', '2027-01-08 14:58:11.639039'),
(15, 2, '"1"', '{"id":"01a2f5ce-a667-71de-bb53-740c3616917b","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-08T14:58:10.663910Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', X'7b226e223a347d', '2027-01-08 14:58:11.639039'),
(15, 3, '"2"', '{"id":"01a2f5ce-a668-74af-a4f2-70e313e92dbd","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-08T14:58:10.664993Z","contentType":"application/json","aggregateType":"order","aggregateId":"2"}', X'7b226e223a357d', '2027-01-08 14:58:11.639039'),
(15, 4, '"1"', '{"id":"01a2f5ce-a66b-768d-97be-7319d18bc6bc","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-08T14:58:10.667136Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', X'7b226e223a377d', '2027-01-08 14:58:11.639039');
DELETE FROM pillarbox_broker_offset;
INSERT INTO pillarbox_broker_offset VALUES
(1, 'billing', 0, '8a615d249cc4571b19edced5'),
(1, 'stock', 0, '296c28b43e07049539272bc9'),
(2, 'billing', 0, '8a615d249cc4571b19edced5'),
(2, 'stock', 0, '296c28b43e07049539272bc9'),
(3, 'billing', 0, '8a615d249cc4571b19edced5'),
(3, 'stock', 0, '296c28b43e07049539272bc9'),
(4, 'billing', 3, '8a615d249cc4571b19edced5'),
(4, 'stock', 3, '296c28b43e07049539272bc9'),
(5, 'billing', 0, '8a615d249cc4571b19edced5'),
(5, 'stock', 0, '296c28b43e07049539272bc9'),
(6, 'billing', 0, '8a615d249cc4571b19edced5'),
(6, 'stock', 0, '296c28b43e07049539272bc9'),
(7, 'billing', 0, '8a615d249cc4571b19edced5'),
(7, 'stock', 0, '296c28b43e07049539272bc9'),
(8, 'billing', 0, '8a615d249cc4571b19edced5'),
(8, 'stock', 0, '296c28b43e07049539272bc9'),
(9, 'billing', 0, '8a615d249cc4571b19edced5'),
(9, 'stock', 0, '296c28b43e07049539272bc9'),
(10, 'billing', 0, '8a615d249cc4571b19edced5'),
(10, 'stock', 0, '296c28b43e07049539272bc9'),
(11, 'billing', 0, '8a615d249cc4571b19edced5'),
(11, 'stock', 0, '296c28b43e07049539272bc9'),
(12, 'billing', 0, '8a615d249cc4571b19edced5'),
(12, 'stock', 0, '296c28b43e07049539272bc9'),
(13, 'billing', 0, '8a615d249cc4571b19edced5'),
(13, 'stock', 0, '296c28b43e07049539272bc9'),
(14, 'billing', 0, '8a615d249cc4571b19edced5'),
(14, 'stock', 0, '296c28b43e07049539272bc9'),
(15, 'billing', 5, '8a615d249cc4571b19edced5'),
(15, 'stock', 5, '296c28b43e07049539272bc9'),
(16, 'billing', 0, '8a615d249cc4571b19edced5'),
(16, 'stock', 0, '296c28b43e07049539272bc9');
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
(1, '01a2f5ce-a65d-76c1-bb39-26f9fa7db797', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a307d', '2027-01-08 14:58:10.653567', '2027-01-08 14:58:10.657819'),
(2, '01a2f5ce-a664-7778-951d-c2e24984ff59', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a317d', '2027-01-08 14:58:10.660115', '2027-01-08 14:58:10.660463'),
(3, '01a2f5ce-a665-75fc-a6a1-22770138cf84', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a327d', '2027-01-08 14:58:10.661623', '2027-01-08 14:58:10.661915'),
(4, '01a2f5ce-a666-703b-b87a-fdfcfd2c9e4d', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a337d', '2027-01-08 14:58:10.662774', '2027-01-08 14:58:10.663087'),
(5, '01a2f5ce-a667-71de-bb53-740c3616917b', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a347d', '2027-01-08 14:58:10.663910', '2027-01-08 14:58:10.664198'),
(6, '01a2f5ce-a668-74af-a4f2-70e313e92dbd', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a357d', '2027-01-08 14:58:10.664993', '2027-01-08 14:58:10.665256'),
(7, '01a2f5ce-a66a-7651-b4df-3a3038e3b908', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a367d', '2027-01-08 14:58:10.666035', '2027-01-08 14:58:10.666330'),
(8, '01a2f5ce-a66b-768d-97be-7319d18bc6bc', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a377d', '2027-01-08 14:58:10.667136', '2027-01-08 14:58:10.667432'),
(9, '01a2f5ce-a66c-7153-b5b4-bef35b39ecfd', 'order.placed', 1, 'order', '10', '10', 'orders', NULL, NULL, '{', 'application/json', X'7b226e223a31307d', '2027-01-08 14:58:10.668391', '2027-01-08 14:58:10.668636'),
(10, '01a2f5ce-a66e-759e-b819-8e93863e550e', 'order.placed', 1, 'order', '10', '10', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a31317d', '2027-01-08 14:58:10.670231', '2027-01-08 14:58:10.670482'),
(11, '01a2f5ce-b2f6-72ab-88ca-4e96129d4e97', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a387d', '2027-01-08 14:58:13.878782', '2027-01-08 14:58:13.879442'),
(12, '01a2f5ce-b2f8-75be-99b2-44d8969fb342', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a397d', '2027-01-08 14:58:13.880858', '2027-01-08 14:58:13.881161'),
(13, '01a2f5ce-b2fa-7182-a9f2-30239c525482', 'order.placed', 1, 'order', '12', '12', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a31327d', '2027-01-08 14:58:13.882206', '2027-01-08 14:58:13.883143'),
(14, '01a2f5ce-b303-7176-a098-4b785c64377b', 'shop.bill', 1, NULL, NULL, NULL, 'celery:shop/celery', NULL, NULL, '{"celeryOptions":"{\\"correlation_id\\":\\"bill-1\\",\\"reply_to\\":\\"8650c685-6724-3a35-b1d0-72617f5ddd4c\\",\\"priority\\":5,\\"headers\\":{\\"lang\\":\\"py\\",\\"task\\":\\"shop.bill\\",\\"id\\":\\"bill-1\\",\\"shadow\\":null,\\"eta\\":null,\\"expires\\":null,\\"group\\":null,\\"group_index\\":null,\\"retries\\":0,\\"timelimit\\":[null,null],\\"root_id\\":\\"bill-1\\",\\"parent_id\\":null,\\"argsrepr\\":\\"(''the \\\\\\"first\\\\\\" 订单'',)\\",\\"kwargsrepr\\":\\"{}\\",\\"origin\\":\\"gen19495@vm\\",\\"ignore_result\\":null,\\"replaced_task_nesting\\":0,\\"stamped_headers\\":null,\\"stamps\\":{}},\\"content_encoding\\":\\"utf-8\\"}","correlation_id":"bill-1"}', 'application/json', X'5b5b22746865205c2266697273745c22205c75386261325c7535333535225d2c207b7d2c207b2263616c6c6261636b73223a206e756c6c2c20226572726261636b73223a206e756c6c2c2022636861696e223a206e756c6c2c202263686f7264223a206e756c6c7d5d', '2027-01-08 14:58:13.907006', '2027-01-08 14:58:13.910788'),
(15, '01a2f5ce-b317-773c-a391-2463d07b0ae7', 'shop.mail', 1, NULL, NULL, NULL, 'celery:shop/mail', 'mail', NULL, '{"celeryOptions":"{\\"correlation_id\\":\\"mail-2\\",\\"reply_to\\":\\"8650c685-6724-3a35-b1d0-72617f5ddd4c\\",\\"headers\\":{\\"lang\\":\\"py\\",\\"task\\":\\"shop.mail\\",\\"id\\":\\"mail-2\\",\\"shadow\\":null,\\"eta\\":null,\\"expires\\":null,\\"group\\":null,\\"group_index\\":null,\\"retries\\":0,\\"timelimit\\":[null,null],\\"root_id\\":\\"mail-2\\",\\"parent_id\\":null,\\"argsrepr\\":\\"(2,)\\",\\"kwargsrepr\\":\\"{}\\",\\"origin\\":\\"gen19495@vm\\",\\"ignore_result\\":null,\\"replaced_task_nesting\\":0,\\"stamped_headers\\":null,\\"stamps\\":{}},\\"content_encoding\\":\\"utf-8\\"}","correlation_id":"mail-2","celeryExchange":"news","celeryQueue":"mail"}', 'application/json', X'5b5b325d2c207b7d2c207b2263616c6c6261636b73223a206e756c6c2c20226572726261636b73223a206e756c6c2c2022636861696e223a206e756c6c2c202263686f7264223a206e756c6c7d5d', '2027-01-08 14:58:13.911877', '2027-01-08 14:58:13.912452'),
(16, '6c98620f-45a2-45c4-902c-2767f340cd2d', 'ship', 1, NULL, NULL, NULL, 'dramatiq:default/shipping', NULL, NULL, NULL, 'application/json', X'7b2271756575655f6e616d65223a227368697070696e67222c226163746f725f6e616d65223a2273686970222c2261726773223a5b335d2c226b7761726773223a7b7d2c226f7074696f6e73223a7b7d2c226d6573736167655f6964223a2236633938363230662d343561322d343563342d393032632d323736376633343063643264222c226d6573736167655f74696d657374616d70223a313739393432303239333931327d', '2027-01-08 14:58:13.913085', '2027-01-08 14:58:13.916381');
DELETE FROM pillarbox_hold;
INSERT INTO pillarbox_hold VALUES
(10, 334477765055357002, 126497359735365774, 'dead', 9, NULL, '2027-01-08 14:58:11.646295', 'orders', 'permanent: the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.', NULL);
DELETE FROM pillarbox_inbox_consumer;
INSERT INTO pillarbox_inbox_consumer VALUES
('billing', 'vm-19558-5db4c7', '2027-01-08 14:58:13.691131', '{"broker":"database","sources":["orders"],"unused_sources":[],"event_types":["order.placed"],"all_atomic":false,"any_atomic":false,"may_drop":false,"borrows_without_transaction":false,"uptime":2.2457053279999855,"ready_seconds":0.0,"stopped":true,"interval":null,"paused":false,"confirmed_pause":"","problem":"","problem_seconds":0.0661609190000263,"rate":2.6717663823434803,"retried":0,"duplicates":0,"buffered":0,"lag":0.0,"handling":"","handling_source":"","handling_seconds":0.0,"time_limited":null,"handler_timeout":null,"workers":null,"free_workers":0,"max_parked":100000,"max_parked_bytes":1073741824,"since_applied":1.2454814480000778,"history":[[13,6,1]],"queues":{},"competing":false,"dropped_types":{},"ignored":[]}'),
('stock', 'vm-19558-eca770', '2027-01-08 14:58:13.625039', '{"broker":"database","sources":["orders"],"unused_sources":[],"event_types":["order.placed"],"all_atomic":true,"any_atomic":true,"may_drop":false,"borrows_without_transaction":false,"uptime":2.1799127000000453,"ready_seconds":0.0,"stopped":true,"interval":null,"paused":false,"confirmed_pause":"","problem":"","problem_seconds":0.17958659900000384,"rate":2.752403800390665,"retried":1,"duplicates":0,"buffered":0,"lag":0.0,"handling":"","handling_source":"","handling_seconds":0.0,"time_limited":null,"handler_timeout":null,"workers":null,"free_workers":0,"max_parked":100000,"max_parked_bytes":1073741824,"since_applied":1.1793205290000515,"history":[[13,6,1]],"queues":{},"competing":false,"dropped_types":{},"ignored":[]}');
DELETE FROM pillarbox_inbox_effect;
INSERT INTO pillarbox_inbox_effect VALUES
('2d061c6c-a39d-57a6-b821-9a272bc2f543', 'billing', '01a2f5ce-a666-703b-b87a-fdfcfd2c9e4d', 'charge', 'done', 1, '3fef0ee242d6e6a7868455abb995b8ee', '2027-01-08 14:58:11.741049', '2027-01-08 14:58:11.742624', '{"charge":3}', NULL, NULL, '3e429e19995b5a2746ebcc7e37ae349daff6d5387b41d4a9e99c13790c05595c'),
('44a99435-3b01-505d-912c-c1d740ba4663', 'billing', '01a2f5ce-a665-75fc-a6a1-22770138cf84', 'charge', 'done', 1, 'b33e0b9a2a5d0c6774a9ba36e93cb158', '2027-01-08 14:58:11.719640', '2027-01-08 14:58:11.728068', '{"charge":2}', NULL, NULL, 'ed53231f29199a97152464e58651cfe50d92db1f1e764c8ad9f87b401826b613'),
('5e0457ef-daf0-5529-9e5d-90452a1e80a3', 'billing', '01a2f5ce-a668-74af-a4f2-70e313e92dbd', 'charge', 'done', 1, '32bc2c56227c78997df722a644f5683a', '2027-01-08 14:58:11.744585', '2027-01-08 14:58:11.750560', '{"charge":5}', NULL, NULL, 'ed53231f29199a97152464e58651cfe50d92db1f1e764c8ad9f87b401826b613'),
('8f9d80b1-3847-5049-b5f1-749513ac2c88', 'billing', '01a2f5ce-a667-71de-bb53-740c3616917b', 'charge', 'done', 1, '6cc4bad6e52f9fc4c60fb2a4dd1e0451', '2027-01-08 14:58:11.734434', '2027-01-08 14:58:11.737799', '{"charge":4}', NULL, NULL, 'b15b3294f43f51be292018891d12b760426860e3346d5c531c20605b30167b3a'),
('af86e99f-7d9e-5a98-a58a-6758e3854b1a', 'billing', '01a2f5ce-a66b-768d-97be-7319d18bc6bc', 'charge', 'done', 1, '6e856ded61dd438487a0cc1c062e348e', '2027-01-08 14:58:11.763529', '2027-01-08 14:58:11.767710', '{"charge":7}', NULL, NULL, 'b15b3294f43f51be292018891d12b760426860e3346d5c531c20605b30167b3a'),
('beef8097-7076-5e01-8a16-3eabcc34f4d9', 'billing', '01a2f5ce-a65d-76c1-bb39-26f9fa7db797', 'charge', 'done', 1, 'ac9f964e873e6cddbea9dd523dd96112', '2027-01-08 14:58:11.714576', '2027-01-08 14:58:11.719302', '{"charge":0}', NULL, NULL, '3e429e19995b5a2746ebcc7e37ae349daff6d5387b41d4a9e99c13790c05595c'),
('bf630a2f-4b4e-5350-b2e6-ebcdd59ef26c', 'billing', '01a2f5ce-a664-7778-951d-c2e24984ff59', 'charge', 'done', 1, 'c70b5aaecbed3fa896b141c8ffcbaf8f', '2027-01-08 14:58:11.713680', '2027-01-08 14:58:11.723454', '{"charge":1}', NULL, NULL, 'b15b3294f43f51be292018891d12b760426860e3346d5c531c20605b30167b3a');
DELETE FROM pillarbox_inbox_event;
INSERT INTO pillarbox_inbox_event VALUES
('billing', '01a2f5ce-a65d-76c1-bb39-26f9fa7db797', '2027-01-08 14:58:11.728267'),
('billing', '01a2f5ce-a664-7778-951d-c2e24984ff59', '2027-01-08 14:58:11.728267'),
('billing', '01a2f5ce-a665-75fc-a6a1-22770138cf84', '2027-01-08 14:58:11.738212'),
('billing', '01a2f5ce-a667-71de-bb53-740c3616917b', '2027-01-08 14:58:11.746818'),
('billing', '01a2f5ce-a668-74af-a4f2-70e313e92dbd', '2027-01-08 14:58:11.771882'),
('billing', '01a2f5ce-a66b-768d-97be-7319d18bc6bc', '2027-01-08 14:58:11.773898'),
('stock', '01a2f5ce-a65d-76c1-bb39-26f9fa7db797', '2027-01-08 14:58:11.651512'),
('stock', '01a2f5ce-a664-7778-951d-c2e24984ff59', '2027-01-08 14:58:11.697709'),
('stock', '01a2f5ce-a665-75fc-a6a1-22770138cf84', '2027-01-08 14:58:11.697941'),
('stock', '01a2f5ce-a667-71de-bb53-740c3616917b', '2027-01-08 14:58:11.703923'),
('stock', '01a2f5ce-a668-74af-a4f2-70e313e92dbd', '2027-01-08 14:58:11.704634'),
('stock', '01a2f5ce-a66b-768d-97be-7319d18bc6bc', '2027-01-08 14:58:11.709534');
DELETE FROM pillarbox_inbox_event_type;
INSERT INTO pillarbox_inbox_event_type VALUES
('billing', 'order.placed', 1, NULL, '{"orders":{"store.pay":null}}'),
('stock', 'order.placed', 1, NULL, '{"orders":{"store.reserve":null}}');
DELETE FROM pillarbox_inbox_hold;
INSERT INTO pillarbox_inbox_hold VALUES
(388781298511857742, 'billing', 'orders', NULL, '2027-01-08 14:58:11.762377', '', 0, NULL, 0, 0, '2027-01-08 14:58:11.762377'),
(388781298511857742, 'stock', 'orders', '2027-01-08 14:58:11.715926', '2027-01-08 14:58:11.689926', '', 0, NULL, 1, 0, '2027-01-08 14:58:11.689926');
DELETE FROM pillarbox_inbox_parked;
INSERT INTO pillarbox_inbox_parked VALUES
(388781298511857742, 'billing', 1, '01a2f5ce-a666-703b-b87a-fdfcfd2c9e4d', 'DEAD', '2027-01-08 14:58:11.766048', 217, 'orders', '3/1', 'order.placed', 'order', '0', 1, '2027-01-08 14:58:11.766048', NULL, 'KeyError: ''total''', 'Traceback (most recent call last):
  File "/srv/shop/store.py", line 48, in pay
    fail_for_order_3(event)
  File "/srv/shop/store.py", line 36, in fail_for_order_3
    raise KeyError("total")
KeyError: ''total''', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2f5ce-a666-703b-b87a-fdfcfd2c9e4d","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-08T14:58:10.662774Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a337d'),
(388781298511857742, 'billing', 2, '01a2f5ce-a66a-7651-b4df-3a3038e3b908', 'HELD', '2027-01-08 14:58:11.766048', 217, 'orders', '3/2', 'order.placed', 'order', '0', 0, NULL, NULL, '', '', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2f5ce-a66a-7651-b4df-3a3038e3b908","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-08T14:58:10.666035Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a367d'),
(388781298511857742, 'stock', 1, '01a2f5ce-a666-703b-b87a-fdfcfd2c9e4d', 'RETRY', '2027-01-08 14:58:11.693369', 217, 'orders', '3/1', 'order.placed', 'order', '0', 1, '2027-01-08 14:58:11.693369', NULL, 'KeyError: ''total''', 'Traceback (most recent call last):
  File "/srv/shop/store.py", line 42, in reserve
    fail_for_order_3(event)
  File "/srv/shop/store.py", line 36, in fail_for_order_3
    raise KeyError("total")
KeyError: ''total''', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2f5ce-a666-703b-b87a-fdfcfd2c9e4d","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-08T14:58:10.662774Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a337d'),
(388781298511857742, 'stock', 2, '01a2f5ce-a66a-7651-b4df-3a3038e3b908', 'HELD', '2027-01-08 14:58:11.693369', 217, 'orders', '3/2', 'order.placed', 'order', '0', 0, NULL, NULL, '', '', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2f5ce-a66a-7651-b4df-3a3038e3b908","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-08T14:58:10.666035Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a367d');
DELETE FROM pillarbox_inbox_pruning;
INSERT INTO pillarbox_inbox_pruning VALUES
('billing', '2027-01-08 14:58:13.587493', '', '2027-01-08 14:58:13.588248', ''),
('stock', '2027-01-08 14:58:13.567050', '', '2027-01-08 14:58:13.567862', '');
DELETE FROM pillarbox_inbox_revision;
INSERT INTO pillarbox_inbox_revision VALUES
(1),
(2);
DELETE FROM pillarbox_meta;
INSERT INTO pillarbox_meta VALUES
(1, 1, 16, 'sha256-60', 'polling');
DELETE FROM pillarbox_parked;
INSERT INTO pillarbox_parked VALUES
(1, 483324709114861553, 13, 0, 'SCHEDULED', '2100-01-01 00:00:00', 0, NULL, '', '2027-01-08 14:58:13.883535', 0, 126497359735365774),
(10, 334477765055357002, 9, 0, 'DEAD', NULL, 1, 'rejected', 'permanent: the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.', '2027-01-08 14:58:11.649602', 0, 126497359735365774),
(10, 334477765055357002, 10, 0, 'HELD', NULL, 0, NULL, 'held: waiting for event row 9, which has the same key', '2027-01-08 14:58:11.649602', 0, 126497359735365774);
DELETE FROM pillarbox_partition;
INSERT INTO pillarbox_partition VALUES
(0, '', 2, 4524040201447581938, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(1, '', 2, 2645969629517027188, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(2, '', 2, 2514425617852825736, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(3, '', 2, 944123359639857852, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(4, '', 2, 3844533473531180535, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(5, '', 2, 2917805254760417044, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(6, '', 2, 2633094618413405188, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(7, '', 2, 2247085069664550986, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(8, '', 2, 2962219445324904487, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(9, '', 2, 795647083185079774, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(10, '', 2, 790803544203047371, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(11, '', 2, 856378493427851683, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(12, '', 2, 3645538794109750424, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(13, '', 2, 4251856910375554216, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(14, '', 2, 1317395953084707166, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(15, '', 2, 645989287735939524, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0);
DELETE FROM pillarbox_ready;
INSERT INTO pillarbox_ready VALUES
(2, 16, 0, 544668493090586754, 0, 0),
(3, 12, 0, 432009897232336627, 0, 0),
(4, 14, 0, 718458015543183364, 0, 0),
(11, 15, 0, 29053620530625259, 0, 0),
(14, 11, 0, 956792697637953902, 0, 0);
DELETE FROM pillarbox_receipt;
INSERT INTO pillarbox_receipt VALUES
(1, 0, '2027-01-08 14:58:11.650353', 'vm-19558-726810e996', 1, 3, 0),
(2, 0, '2027-01-08 14:58:11.650353', 'vm-19558-726810e996', 1, 14, 0),
(3, 0, '2027-01-08 14:58:11.650353', 'vm-19558-726810e996', 1, 14, 1),
(4, 0, '2027-01-08 14:58:11.650353', 'vm-19558-726810e996', 1, 3, 1),
(5, 0, '2027-01-08 14:58:11.650353', 'vm-19558-726810e996', 1, 14, 2),
(6, 0, '2027-01-08 14:58:11.650353', 'vm-19558-726810e996', 1, 14, 3),
(7, 0, '2027-01-08 14:58:11.650353', 'vm-19558-726810e996', 1, 3, 2),
(8, 0, '2027-01-08 14:58:11.650353', 'vm-19558-726810e996', 1, 14, 4);
DELETE FROM pillarbox_revision;
INSERT INTO pillarbox_revision VALUES
(1),
(2);
DELETE FROM pillarbox_state;
INSERT INTO pillarbox_state VALUES
(1, 'database', '[]', 'the outbox''s database', '', '', '[]', NULL, NULL, NULL, NULL, 604800.0, '', NULL, NULL, NULL, NULL, NULL, NULL, NULL);
DELETE FROM pillarbox_stats;
INSERT INTO pillarbox_stats VALUES
('2027-01-08 14:58:00', 'orders', 0, 0, 8, 1);
DELETE FROM reserved;
INSERT INTO reserved VALUES
(0),
(1),
(2),
(4),
(5),
(7);
COMMIT;
