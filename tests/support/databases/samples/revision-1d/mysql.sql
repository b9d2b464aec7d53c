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
    INDEX pillarbox_inbox_repair_event (event_id)
) ENGINE=InnoDB ROW_FORMAT=DYNAMIC;
CREATE TABLE IF NOT EXISTS pillarbox_inbox_erasure (
    event_id VARCHAR(100) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    erased_at DATETIME(6) NOT NULL,
    PRIMARY KEY (event_id)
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
    claim VARCHAR(32) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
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
    claim VARCHAR(32) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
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
(9, 0, '2027-01-05 04:59:13.542774', 'vm-14110-9d1bc71ec5', 'rejected', 'the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.');
DELETE FROM pillarbox_broker_message;
INSERT INTO pillarbox_broker_message VALUES
(4, 0, '"0"', '{"id":"01a2e437-34a9-73e0-989d-f5d1bb78363c","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:12.937233Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a307d', '2027-01-05 04:59:13.541572'),
(4, 1, '"0"', '{"id":"01a2e437-34b0-74d9-a493-a9dbd952a5c2","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:12.944153Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a337d', '2027-01-05 04:59:13.541572'),
(4, 2, '"0"', '{"id":"01a2e437-34b2-74fe-8368-7361c3f76cc6","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:12.946094Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a367d', '2027-01-05 04:59:13.541572'),
(15, 0, '"1"', '{"id":"01a2e437-34ae-74ee-b27b-9000eb5e08db","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:12.942048Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', X'7b226e223a317d', '2027-01-05 04:59:13.541572'),
(15, 1, '"2"', '{"id":"01a2e437-34af-7615-a678-3697c1565149","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:12.943366Z","contentType":"application/json","aggregateType":"order","aggregateId":"2"}', X'7b226e223a327d', '2027-01-05 04:59:13.541572'),
(15, 2, '"1"', '{"id":"01a2e437-34b0-74d9-a493-a9dbd952a5d7","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:12.944857Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', X'7b226e223a347d', '2027-01-05 04:59:13.541572'),
(15, 3, '"2"', '{"id":"01a2e437-34b1-77fc-92f7-0701072f42fd","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:12.945474Z","contentType":"application/json","aggregateType":"order","aggregateId":"2"}', X'7b226e223a357d', '2027-01-05 04:59:13.541572'),
(15, 4, '"1"', '{"id":"01a2e437-34b2-74fe-8368-7361c3f76d4d","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:12.946735Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', X'7b226e223a377d', '2027-01-05 04:59:13.541572');
DELETE FROM pillarbox_broker_offset;
INSERT INTO pillarbox_broker_offset VALUES
(1, 'billing', 0, 'dadd1c82381eebf349e91e7d'),
(1, 'stock', 0, 'fc6f630a62179a02abadd34b'),
(2, 'billing', 0, 'dadd1c82381eebf349e91e7d'),
(2, 'stock', 0, 'fc6f630a62179a02abadd34b'),
(3, 'billing', 0, 'dadd1c82381eebf349e91e7d'),
(3, 'stock', 0, 'fc6f630a62179a02abadd34b'),
(4, 'billing', 3, 'dadd1c82381eebf349e91e7d'),
(4, 'stock', 3, 'fc6f630a62179a02abadd34b'),
(5, 'billing', 0, 'dadd1c82381eebf349e91e7d'),
(5, 'stock', 0, 'fc6f630a62179a02abadd34b'),
(6, 'billing', 0, 'dadd1c82381eebf349e91e7d'),
(6, 'stock', 0, 'fc6f630a62179a02abadd34b'),
(7, 'billing', 0, 'dadd1c82381eebf349e91e7d'),
(7, 'stock', 0, 'fc6f630a62179a02abadd34b'),
(8, 'billing', 0, 'dadd1c82381eebf349e91e7d'),
(8, 'stock', 0, 'fc6f630a62179a02abadd34b'),
(9, 'billing', 0, 'dadd1c82381eebf349e91e7d'),
(9, 'stock', 0, 'fc6f630a62179a02abadd34b'),
(10, 'billing', 0, 'dadd1c82381eebf349e91e7d'),
(10, 'stock', 0, 'fc6f630a62179a02abadd34b'),
(11, 'billing', 0, 'dadd1c82381eebf349e91e7d'),
(11, 'stock', 0, 'fc6f630a62179a02abadd34b'),
(12, 'billing', 0, 'dadd1c82381eebf349e91e7d'),
(12, 'stock', 0, 'fc6f630a62179a02abadd34b'),
(13, 'billing', 0, 'dadd1c82381eebf349e91e7d'),
(13, 'stock', 0, 'fc6f630a62179a02abadd34b'),
(14, 'billing', 0, 'dadd1c82381eebf349e91e7d'),
(14, 'stock', 0, 'fc6f630a62179a02abadd34b'),
(15, 'billing', 5, 'dadd1c82381eebf349e91e7d'),
(15, 'stock', 5, 'fc6f630a62179a02abadd34b'),
(16, 'billing', 0, 'dadd1c82381eebf349e91e7d'),
(16, 'stock', 0, 'fc6f630a62179a02abadd34b');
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
(1, '01a2e437-34a9-73e0-989d-f5d1bb78363c', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a307d', '2027-01-05 04:59:12.937233', '2027-01-05 04:59:12.940273'),
(2, '01a2e437-34ae-74ee-b27b-9000eb5e08db', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a317d', '2027-01-05 04:59:12.942048', '2027-01-05 04:59:12.942346'),
(3, '01a2e437-34af-7615-a678-3697c1565149', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a327d', '2027-01-05 04:59:12.943366', '2027-01-05 04:59:12.943558'),
(4, '01a2e437-34b0-74d9-a493-a9dbd952a5c2', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a337d', '2027-01-05 04:59:12.944153', '2027-01-05 04:59:12.944314'),
(5, '01a2e437-34b0-74d9-a493-a9dbd952a5d7', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a347d', '2027-01-05 04:59:12.944857', '2027-01-05 04:59:12.945008'),
(6, '01a2e437-34b1-77fc-92f7-0701072f42fd', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a357d', '2027-01-05 04:59:12.945474', '2027-01-05 04:59:12.945619'),
(7, '01a2e437-34b2-74fe-8368-7361c3f76cc6', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a367d', '2027-01-05 04:59:12.946094', '2027-01-05 04:59:12.946246'),
(8, '01a2e437-34b2-74fe-8368-7361c3f76d4d', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a377d', '2027-01-05 04:59:12.946735', '2027-01-05 04:59:12.946918'),
(9, '01a2e437-34b3-7061-b473-4784d203037e', 'order.placed', 1, 'order', '10', '10', 'orders', NULL, NULL, '{', 'application/json', X'7b226e223a31307d', '2027-01-05 04:59:12.947503', '2027-01-05 04:59:12.947658'),
(10, '01a2e437-34b4-738c-b2fe-3bfd12c0fa60', 'order.placed', 1, 'order', '10', '10', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a31317d', '2027-01-05 04:59:12.948651', '2027-01-05 04:59:12.948806'),
(11, '01a2e437-3eed-729a-8981-71aa04493e95', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a387d', '2027-01-05 04:59:15.565752', '2027-01-05 04:59:15.566524'),
(12, '01a2e437-3ef0-7426-9a22-4a8143fa6e06', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a397d', '2027-01-05 04:59:15.568115', '2027-01-05 04:59:15.568383'),
(13, '01a2e437-3ef1-7577-ae0f-c24369a4f0cf', 'order.placed', 1, 'order', '12', '12', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a31327d', '2027-01-05 04:59:15.569029', '2027-01-05 04:59:15.569541'),
(14, '01a2e437-3ef8-75dc-a1e9-331f5bcdd1e5', 'shop.bill', 1, NULL, NULL, NULL, '', 'celery', NULL, '{"amqpProperties":"{\\"content_encoding\\":\\"utf-8\\",\\"priority\\":5,\\"reply_to\\":\\"ca19969a-adce-3f13-b4f5-386b13c34912\\",\\"headers\\":{\\"lang\\":\\"py\\",\\"task\\":\\"shop.bill\\",\\"id\\":\\"bill-1\\",\\"shadow\\":null,\\"eta\\":null,\\"expires\\":null,\\"group\\":null,\\"group_index\\":null,\\"retries\\":0,\\"timelimit\\":[null,null],\\"root_id\\":\\"bill-1\\",\\"parent_id\\":null,\\"argsrepr\\":\\"(''the \\\\\\"first\\\\\\" 订单'',)\\",\\"kwargsrepr\\":\\"{}\\",\\"origin\\":\\"gen14072@vm\\",\\"ignore_result\\":null,\\"replaced_task_nesting\\":0,\\"stamped_headers\\":null,\\"stamps\\":{}}}","correlation_id":"bill-1","celeryQueue":"celery"}', 'application/json', X'5b5b22746865205c2266697273745c22205c75386261325c7535333535225d2c207b7d2c207b2263616c6c6261636b73223a206e756c6c2c20226572726261636b73223a206e756c6c2c2022636861696e223a206e756c6c2c202263686f7264223a206e756c6c7d5d', '2027-01-05 04:59:15.585264', '2027-01-05 04:59:15.588177'),
(15, '01a2e437-3f04-71b6-aded-867e79fd07d2', 'shop.mail', 1, NULL, NULL, NULL, 'news', 'mail', NULL, '{"amqpProperties":"{\\"content_encoding\\":\\"utf-8\\",\\"reply_to\\":\\"ca19969a-adce-3f13-b4f5-386b13c34912\\",\\"headers\\":{\\"lang\\":\\"py\\",\\"task\\":\\"shop.mail\\",\\"id\\":\\"mail-2\\",\\"shadow\\":null,\\"eta\\":null,\\"expires\\":null,\\"group\\":null,\\"group_index\\":null,\\"retries\\":0,\\"timelimit\\":[null,null],\\"root_id\\":\\"mail-2\\",\\"parent_id\\":null,\\"argsrepr\\":\\"(2,)\\",\\"kwargsrepr\\":\\"{}\\",\\"origin\\":\\"gen14072@vm\\",\\"ignore_result\\":null,\\"replaced_task_nesting\\":0,\\"stamped_headers\\":null,\\"stamps\\":{}}}","correlation_id":"mail-2","celeryQueue":"mail"}', 'application/json', X'5b5b325d2c207b7d2c207b2263616c6c6261636b73223a206e756c6c2c20226572726261636b73223a206e756c6c2c2022636861696e223a206e756c6c2c202263686f7264223a206e756c6c7d5d', '2027-01-05 04:59:15.588841', '2027-01-05 04:59:15.589015'),
(16, '3bdb9c7e-a613-4f80-9612-4f77bd0dcc9a', 'ship', 1, NULL, NULL, NULL, '', 'shipping', NULL, NULL, 'application/json', X'7b2271756575655f6e616d65223a227368697070696e67222c226163746f725f6e616d65223a2273686970222c2261726773223a5b335d2c226b7761726773223a7b7d2c226f7074696f6e73223a7b7d2c226d6573736167655f6964223a2233626462396337652d613631332d346638302d393631322d346637376264306463633961222c226d6573736167655f74696d657374616d70223a313739393132353135353538397d', '2027-01-05 04:59:15.589354', '2027-01-05 04:59:15.591056');
DELETE FROM pillarbox_hold;
INSERT INTO pillarbox_hold VALUES
(10, 334477765055357002, 126497359735365774, 'dead', 9, NULL, '2027-01-05 04:59:13.544657', 'orders', 'permanent: the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.', NULL);
DELETE FROM pillarbox_inbox_consumer;
INSERT INTO pillarbox_inbox_consumer VALUES
('billing', 'vm-14110-8d5783', '2027-01-05 04:59:15.341167', '{"broker":"database","sources":["orders"],"unused_sources":[],"event_types":["order.placed"],"all_atomic":false,"any_atomic":false,"may_drop":false,"borrows_without_transaction":false,"uptime":1.897305609,"stopped":true,"interval":null,"paused":false,"problem":"","problem_seconds":0.005716737000057037,"rate":3.162379308604047,"retried":0,"duplicates":0,"buffered":0,"lag":0.0,"handling":"","handling_source":"","handling_seconds":0.0,"time_limited":null,"handler_timeout":null,"workers":null,"free_workers":0,"max_parked":100000,"max_parked_bytes":1073741824,"since_applied":0.895988467000052,"history":[[15,6,1]],"queues":{},"competing":false,"dropped_types":{},"ignored":[]}'),
('stock', 'vm-14110-e083d9', '2027-01-05 04:59:15.335587', '{"broker":"database","sources":["orders"],"unused_sources":[],"event_types":["order.placed"],"all_atomic":true,"any_atomic":true,"may_drop":false,"borrows_without_transaction":false,"uptime":1.8918624759999147,"stopped":true,"interval":null,"paused":false,"problem":"","problem_seconds":0.8902717299999949,"rate":3.1714778828354278,"retried":1,"duplicates":0,"buffered":0,"lag":0.0,"handling":"","handling_source":"","handling_seconds":0.0,"time_limited":null,"handler_timeout":null,"workers":null,"free_workers":0,"max_parked":100000,"max_parked_bytes":1073741824,"since_applied":0.8902717299999949,"history":[[15,6,1]],"queues":{},"competing":false,"dropped_types":{},"ignored":[]}');
DELETE FROM pillarbox_inbox_effect;
INSERT INTO pillarbox_inbox_effect VALUES
('44c8aeaf-8b43-56ea-9f44-2c184b21d357', 'billing', '01a2e437-34b1-77fc-92f7-0701072f42fd', 'charge', 'done', 1, 'b869a53ee2b57ab170cf2051df893b7a', '2027-01-05 04:59:13.605380', '2027-01-05 04:59:13.609241', '{"charge":5}', NULL, NULL),
('684f720c-45c7-5acf-b3dc-ab4499e99dc1', 'billing', '01a2e437-34b0-74d9-a493-a9dbd952a5d7', 'charge', 'done', 1, '25889486e841dcec57b37672ee1a5fb5', '2027-01-05 04:59:13.614142', '2027-01-05 04:59:13.616970', '{"charge":4}', NULL, NULL),
('868acfc7-72d8-5e25-8698-393d619a4e2e', 'billing', '01a2e437-34b2-74fe-8368-7361c3f76d4d', 'charge', 'done', 1, '347413570ed2e51cf72838f48866d412', '2027-01-05 04:59:13.621613', '2027-01-05 04:59:13.622479', '{"charge":7}', NULL, NULL),
('97811e07-a225-56f7-af57-ba159a37980e', 'billing', '01a2e437-34af-7615-a678-3697c1565149', 'charge', 'done', 1, '92bf3e03798518f180c8387d73c39e07', '2027-01-05 04:59:13.585393', '2027-01-05 04:59:13.587789', '{"charge":2}', NULL, NULL),
('b7c69840-93d5-5991-88db-3b35e87ddc61', 'billing', '01a2e437-34ae-74ee-b27b-9000eb5e08db', 'charge', 'done', 1, '649797ff0d3b88d47f36961ae1ea5c43', '2027-01-05 04:59:13.585585', '2027-01-05 04:59:13.594576', '{"charge":1}', NULL, NULL),
('d39ac3bd-3786-58cc-8f90-74f11f90f92e', 'billing', '01a2e437-34b0-74d9-a493-a9dbd952a5c2', 'charge', 'done', 1, '181b4845ba48d90149d4ebb0857c2dfb', '2027-01-05 04:59:13.604836', '2027-01-05 04:59:13.608992', '{"charge":3}', NULL, NULL),
('f39b4e5d-5310-505f-8d74-ad520bec4e1a', 'billing', '01a2e437-34a9-73e0-989d-f5d1bb78363c', 'charge', 'done', 1, 'ae75c9021931727c7366f28e7fac67ba', '2027-01-05 04:59:13.589295', '2027-01-05 04:59:13.593374', '{"charge":0}', NULL, NULL);
DELETE FROM pillarbox_inbox_event;
INSERT INTO pillarbox_inbox_event VALUES
('billing', '01a2e437-34a9-73e0-989d-f5d1bb78363c', '2027-01-05 04:59:13.596523'),
('billing', '01a2e437-34ae-74ee-b27b-9000eb5e08db', '2027-01-05 04:59:13.609253'),
('billing', '01a2e437-34af-7615-a678-3697c1565149', '2027-01-05 04:59:13.596523'),
('billing', '01a2e437-34b0-74d9-a493-a9dbd952a5d7', '2027-01-05 04:59:13.619338'),
('billing', '01a2e437-34b1-77fc-92f7-0701072f42fd', '2027-01-05 04:59:13.617219'),
('billing', '01a2e437-34b2-74fe-8368-7361c3f76d4d', '2027-01-05 04:59:13.624251'),
('stock', '01a2e437-34a9-73e0-989d-f5d1bb78363c', '2027-01-05 04:59:13.589597'),
('stock', '01a2e437-34ae-74ee-b27b-9000eb5e08db', '2027-01-05 04:59:13.576383'),
('stock', '01a2e437-34af-7615-a678-3697c1565149', '2027-01-05 04:59:13.576502'),
('stock', '01a2e437-34b0-74d9-a493-a9dbd952a5d7', '2027-01-05 04:59:13.579985'),
('stock', '01a2e437-34b1-77fc-92f7-0701072f42fd', '2027-01-05 04:59:13.580819'),
('stock', '01a2e437-34b2-74fe-8368-7361c3f76d4d', '2027-01-05 04:59:13.583647');
DELETE FROM pillarbox_inbox_event_type;
INSERT INTO pillarbox_inbox_event_type VALUES
('billing', 'order.placed', 1, NULL),
('stock', 'order.placed', 1, NULL);
DELETE FROM pillarbox_inbox_hold;
INSERT INTO pillarbox_inbox_hold VALUES
(388781298511857742, 'billing', 'orders', NULL, '2027-01-05 04:59:13.614699', '', 0, NULL, 0, 0, '2027-01-05 04:59:13.614699'),
(388781298511857742, 'stock', 'orders', '2027-01-05 04:59:14.369832', '2027-01-05 04:59:13.601832', '', 0, NULL, 1, 0, '2027-01-05 04:59:13.601832');
DELETE FROM pillarbox_inbox_parked;
INSERT INTO pillarbox_inbox_parked VALUES
(388781298511857742, 'billing', 1, '01a2e437-34b0-74d9-a493-a9dbd952a5c2', 'DEAD', '2027-01-05 04:59:13.615692', 217, 'orders', '3/1', 'order.placed', 'order', '0', 1, '2027-01-05 04:59:13.615692', NULL, 'KeyError: ''total''', 'Traceback (most recent call last):
  File "/srv/shop/store.py", line 48, in pay
    fail_for_order_3(event)
  File "/srv/shop/store.py", line 36, in fail_for_order_3
    raise KeyError("total")
KeyError: ''total''', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2e437-34b0-74d9-a493-a9dbd952a5c2","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:12.944153Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a337d'),
(388781298511857742, 'billing', 2, '01a2e437-34b2-74fe-8368-7361c3f76cc6', 'HELD', '2027-01-05 04:59:13.615692', 217, 'orders', '3/2', 'order.placed', 'order', '0', 0, NULL, NULL, '', '', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2e437-34b2-74fe-8368-7361c3f76cc6","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:12.946094Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a367d'),
(388781298511857742, 'stock', 1, '01a2e437-34b0-74d9-a493-a9dbd952a5c2', 'RETRY', '2027-01-05 04:59:13.605754', 217, 'orders', '3/1', 'order.placed', 'order', '0', 1, '2027-01-05 04:59:13.605754', NULL, 'KeyError: ''total''', 'Traceback (most recent call last):
  File "/srv/shop/store.py", line 42, in reserve
    fail_for_order_3(event)
  File "/srv/shop/store.py", line 36, in fail_for_order_3
    raise KeyError("total")
KeyError: ''total''', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2e437-34b0-74d9-a493-a9dbd952a5c2","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:12.944153Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a337d'),
(388781298511857742, 'stock', 2, '01a2e437-34b2-74fe-8368-7361c3f76cc6', 'HELD', '2027-01-05 04:59:13.605754', 217, 'orders', '3/2', 'order.placed', 'order', '0', 0, NULL, NULL, '', '', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2e437-34b2-74fe-8368-7361c3f76cc6","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:12.946094Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a367d');
DELETE FROM pillarbox_inbox_pruning;
INSERT INTO pillarbox_inbox_pruning VALUES
('billing', '2027-01-05 04:59:15.303569', '', '2027-01-05 04:59:15.303988', ''),
('stock', '2027-01-05 04:59:15.290481', '', '2027-01-05 04:59:15.291037', '');
DELETE FROM pillarbox_inbox_revision;
INSERT INTO pillarbox_inbox_revision VALUES
(1);
DELETE FROM pillarbox_meta;
INSERT INTO pillarbox_meta VALUES
(1, 1, 16, 'sha256-60', 'polling');
DELETE FROM pillarbox_parked;
INSERT INTO pillarbox_parked VALUES
(1, 483324709114861553, 13, 0, 'SCHEDULED', '2100-01-01 00:00:00', 0, NULL, '', '2027-01-05 04:59:15.569740', 0, 126497359735365774),
(10, 334477765055357002, 9, 0, 'DEAD', NULL, 1, 'rejected', 'permanent: the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.', '2027-01-05 04:59:13.545994', 0, 126497359735365774),
(10, 334477765055357002, 10, 0, 'HELD', NULL, 0, NULL, 'held: waiting for event row 9, which has the same key', '2027-01-05 04:59:13.545994', 0, 126497359735365774);
DELETE FROM pillarbox_partition;
INSERT INTO pillarbox_partition VALUES
(0, '', 2, 1026429197651293489, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(1, '', 2, 3489865642959894392, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(2, '', 2, 1084925714029826279, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(3, '', 2, 249347471188875485, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(4, '', 2, 4003145518928386091, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(5, '', 2, 1301407129768681907, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(6, '', 2, 1473781989477702844, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(7, '', 2, 2761824138719266328, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(8, '', 2, 3359539641899020191, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(9, '', 2, 405552210923441450, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(10, '', 2, 2667315672506544450, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(11, '', 2, 3024383864051890008, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(12, '', 2, 1818468387544556215, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(13, '', 2, 620090101989350437, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(14, '', 2, 2202703894427912239, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(15, '', 2, 3488148426489145733, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0);
DELETE FROM pillarbox_ready;
INSERT INTO pillarbox_ready VALUES
(2, 15, 0, 624384236267249538, 0, 0),
(3, 12, 0, 432009897232336627, 0, 0),
(7, 16, 0, 767683489284239943, 0, 0),
(14, 11, 0, 956792697637953902, 0, 0),
(14, 14, 0, 820112806857737342, 0, 0);
DELETE FROM pillarbox_receipt;
INSERT INTO pillarbox_receipt VALUES
(1, 0, '2027-01-05 04:59:13.546717', 'vm-14110-9d1bc71ec5', 1, 3, 0),
(2, 0, '2027-01-05 04:59:13.546717', 'vm-14110-9d1bc71ec5', 1, 14, 0),
(3, 0, '2027-01-05 04:59:13.546717', 'vm-14110-9d1bc71ec5', 1, 14, 1),
(4, 0, '2027-01-05 04:59:13.546717', 'vm-14110-9d1bc71ec5', 1, 3, 1),
(5, 0, '2027-01-05 04:59:13.546717', 'vm-14110-9d1bc71ec5', 1, 14, 2),
(6, 0, '2027-01-05 04:59:13.546717', 'vm-14110-9d1bc71ec5', 1, 14, 3),
(7, 0, '2027-01-05 04:59:13.546717', 'vm-14110-9d1bc71ec5', 1, 3, 2),
(8, 0, '2027-01-05 04:59:13.546717', 'vm-14110-9d1bc71ec5', 1, 14, 4);
DELETE FROM pillarbox_revision;
INSERT INTO pillarbox_revision VALUES
(1);
DELETE FROM pillarbox_state;
INSERT INTO pillarbox_state VALUES
(1, 'database', '[]', 'the outbox''s database', '', '', '[]', NULL, NULL, NULL, 604800.0, '', NULL, NULL, NULL, NULL);
DELETE FROM pillarbox_stats;
INSERT INTO pillarbox_stats VALUES
('2027-01-05 04:59:00', 'orders', 0, 0, 8, 1);
DELETE FROM reserved;
INSERT INTO reserved VALUES
(1),
(2),
(4),
(5),
(7),
(0);
COMMIT;
