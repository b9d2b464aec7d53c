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
(9, 0, '2027-01-05 04:59:23.142106', 'vm-14393-ee7b808c70', 'rejected', 'the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.');
DELETE FROM pillarbox_broker_message;
INSERT INTO pillarbox_broker_message VALUES
(4, 0, '"0"', '{"id":"01a2e437-5991-76f4-b377-747f977cd8c9","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:22.385870Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a307d', '2027-01-05 04:59:23.139643'),
(4, 1, '"0"', '{"id":"01a2e437-5999-75a0-99ed-84f14fd69c99","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:22.393306Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a337d', '2027-01-05 04:59:23.139643'),
(4, 2, '"0"', '{"id":"01a2e437-599b-7658-92e5-dbf2da9694ec","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:22.395108Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a367d', '2027-01-05 04:59:23.139643'),
(15, 0, '"1"', '{"id":"01a2e437-5996-75e9-ad09-de99b8c2406c","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:22.390985Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', X'7b226e223a317d', '2027-01-05 04:59:23.139643'),
(15, 1, '"2"', '{"id":"01a2e437-5998-7038-9166-36aa1ece082b","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:22.392498Z","contentType":"application/json","aggregateType":"order","aggregateId":"2"}', X'7b226e223a327d', '2027-01-05 04:59:23.139643'),
(15, 2, '"1"', '{"id":"01a2e437-5999-75a0-99ed-84f14fd69d6f","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:22.393947Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', X'7b226e223a347d', '2027-01-05 04:59:23.139643'),
(15, 3, '"2"', '{"id":"01a2e437-599a-720c-9758-c4eaf4467234","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:22.394524Z","contentType":"application/json","aggregateType":"order","aggregateId":"2"}', X'7b226e223a357d', '2027-01-05 04:59:23.139643'),
(15, 4, '"1"', '{"id":"01a2e437-599b-7658-92e5-dbf2da969559","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:22.395858Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', X'7b226e223a377d', '2027-01-05 04:59:23.139643');
DELETE FROM pillarbox_broker_offset;
INSERT INTO pillarbox_broker_offset VALUES
(1, 'billing', 0, 'c337dc436127c34d92b7e9e0'),
(1, 'stock', 0, '31c9d95ca1f1606b1fbc0cfb'),
(2, 'billing', 0, 'c337dc436127c34d92b7e9e0'),
(2, 'stock', 0, '31c9d95ca1f1606b1fbc0cfb'),
(3, 'billing', 0, 'c337dc436127c34d92b7e9e0'),
(3, 'stock', 0, '31c9d95ca1f1606b1fbc0cfb'),
(4, 'billing', 3, 'c337dc436127c34d92b7e9e0'),
(4, 'stock', 3, '31c9d95ca1f1606b1fbc0cfb'),
(5, 'billing', 0, 'c337dc436127c34d92b7e9e0'),
(5, 'stock', 0, '31c9d95ca1f1606b1fbc0cfb'),
(6, 'billing', 0, 'c337dc436127c34d92b7e9e0'),
(6, 'stock', 0, '31c9d95ca1f1606b1fbc0cfb'),
(7, 'billing', 0, 'c337dc436127c34d92b7e9e0'),
(7, 'stock', 0, '31c9d95ca1f1606b1fbc0cfb'),
(8, 'billing', 0, 'c337dc436127c34d92b7e9e0'),
(8, 'stock', 0, '31c9d95ca1f1606b1fbc0cfb'),
(9, 'billing', 0, 'c337dc436127c34d92b7e9e0'),
(9, 'stock', 0, '31c9d95ca1f1606b1fbc0cfb'),
(10, 'billing', 0, 'c337dc436127c34d92b7e9e0'),
(10, 'stock', 0, '31c9d95ca1f1606b1fbc0cfb'),
(11, 'billing', 0, 'c337dc436127c34d92b7e9e0'),
(11, 'stock', 0, '31c9d95ca1f1606b1fbc0cfb'),
(12, 'billing', 0, 'c337dc436127c34d92b7e9e0'),
(12, 'stock', 0, '31c9d95ca1f1606b1fbc0cfb'),
(13, 'billing', 0, 'c337dc436127c34d92b7e9e0'),
(13, 'stock', 0, '31c9d95ca1f1606b1fbc0cfb'),
(14, 'billing', 0, 'c337dc436127c34d92b7e9e0'),
(14, 'stock', 0, '31c9d95ca1f1606b1fbc0cfb'),
(15, 'billing', 5, 'c337dc436127c34d92b7e9e0'),
(15, 'stock', 5, '31c9d95ca1f1606b1fbc0cfb'),
(16, 'billing', 0, 'c337dc436127c34d92b7e9e0'),
(16, 'stock', 0, '31c9d95ca1f1606b1fbc0cfb');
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
(1, '01a2e437-5991-76f4-b377-747f977cd8c9', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a307d', '2027-01-05 04:59:22.385870', '2027-01-05 04:59:22.389255'),
(2, '01a2e437-5996-75e9-ad09-de99b8c2406c', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a317d', '2027-01-05 04:59:22.390985', '2027-01-05 04:59:22.391276'),
(3, '01a2e437-5998-7038-9166-36aa1ece082b', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a327d', '2027-01-05 04:59:22.392498', '2027-01-05 04:59:22.392808'),
(4, '01a2e437-5999-75a0-99ed-84f14fd69c99', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a337d', '2027-01-05 04:59:22.393306', '2027-01-05 04:59:22.393470'),
(5, '01a2e437-5999-75a0-99ed-84f14fd69d6f', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a347d', '2027-01-05 04:59:22.393947', '2027-01-05 04:59:22.394096'),
(6, '01a2e437-599a-720c-9758-c4eaf4467234', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a357d', '2027-01-05 04:59:22.394524', '2027-01-05 04:59:22.394666'),
(7, '01a2e437-599b-7658-92e5-dbf2da9694ec', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a367d', '2027-01-05 04:59:22.395108', '2027-01-05 04:59:22.395326'),
(8, '01a2e437-599b-7658-92e5-dbf2da969559', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a377d', '2027-01-05 04:59:22.395858', '2027-01-05 04:59:22.396049'),
(9, '01a2e437-599c-75ca-a8c1-0bcfaa1e0204', 'order.placed', 1, 'order', '10', '10', 'orders', NULL, NULL, '{', 'application/json', X'7b226e223a31307d', '2027-01-05 04:59:22.396509', '2027-01-05 04:59:22.396643'),
(10, '01a2e437-599d-7191-9f3e-0171dda51866', 'order.placed', 1, 'order', '10', '10', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a31317d', '2027-01-05 04:59:22.397622', '2027-01-05 04:59:22.397763'),
(11, '01a2e437-64b6-73b6-a63f-995fb92fcf4f', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a387d', '2027-01-05 04:59:25.238754', '2027-01-05 04:59:25.239429'),
(12, '01a2e437-64b8-7588-94a4-3972e5bb127e', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a397d', '2027-01-05 04:59:25.240640', '2027-01-05 04:59:25.240828'),
(13, '01a2e437-64b9-77be-a4a4-67d39be0d70a', 'order.placed', 1, 'order', '12', '12', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a31327d', '2027-01-05 04:59:25.241409', '2027-01-05 04:59:25.241912'),
(14, '01a2e437-64c0-7615-b8e1-320f00e114ca', 'shop.bill', 1, NULL, NULL, NULL, '', 'celery', NULL, '{"amqpProperties":"{\\"content_encoding\\":\\"utf-8\\",\\"priority\\":5,\\"reply_to\\":\\"34bf5962-d22e-385d-8ff4-94d7ae0a48c5\\",\\"headers\\":{\\"lang\\":\\"py\\",\\"task\\":\\"shop.bill\\",\\"id\\":\\"bill-1\\",\\"shadow\\":null,\\"eta\\":null,\\"expires\\":null,\\"group\\":null,\\"group_index\\":null,\\"retries\\":0,\\"timelimit\\":[null,null],\\"root_id\\":\\"bill-1\\",\\"parent_id\\":null,\\"argsrepr\\":\\"(''the \\\\\\"first\\\\\\" 订单'',)\\",\\"kwargsrepr\\":\\"{}\\",\\"origin\\":\\"gen14363@vm\\",\\"ignore_result\\":null,\\"replaced_task_nesting\\":0,\\"stamped_headers\\":null,\\"stamps\\":{}}}","correlation_id":"bill-1","celeryQueue":"celery"}', 'application/json', X'5b5b22746865205c2266697273745c22205c75386261325c7535333535225d2c207b7d2c207b2263616c6c6261636b73223a206e756c6c2c20226572726261636b73223a206e756c6c2c2022636861696e223a206e756c6c2c202263686f7264223a206e756c6c7d5d', '2027-01-05 04:59:25.257865', '2027-01-05 04:59:25.260977'),
(15, '01a2e437-64cd-765a-948c-815d426ea5ee', 'shop.mail', 1, NULL, NULL, NULL, 'news', 'mail', NULL, '{"amqpProperties":"{\\"content_encoding\\":\\"utf-8\\",\\"reply_to\\":\\"34bf5962-d22e-385d-8ff4-94d7ae0a48c5\\",\\"headers\\":{\\"lang\\":\\"py\\",\\"task\\":\\"shop.mail\\",\\"id\\":\\"mail-2\\",\\"shadow\\":null,\\"eta\\":null,\\"expires\\":null,\\"group\\":null,\\"group_index\\":null,\\"retries\\":0,\\"timelimit\\":[null,null],\\"root_id\\":\\"mail-2\\",\\"parent_id\\":null,\\"argsrepr\\":\\"(2,)\\",\\"kwargsrepr\\":\\"{}\\",\\"origin\\":\\"gen14363@vm\\",\\"ignore_result\\":null,\\"replaced_task_nesting\\":0,\\"stamped_headers\\":null,\\"stamps\\":{}}}","correlation_id":"mail-2","celeryQueue":"mail"}', 'application/json', X'5b5b325d2c207b7d2c207b2263616c6c6261636b73223a206e756c6c2c20226572726261636b73223a206e756c6c2c2022636861696e223a206e756c6c2c202263686f7264223a206e756c6c7d5d', '2027-01-05 04:59:25.261766', '2027-01-05 04:59:25.261964'),
(16, '3cdeb11c-74f0-420c-b864-8eed218e935a', 'ship', 1, NULL, NULL, NULL, '', 'shipping', NULL, NULL, 'application/json', X'7b2271756575655f6e616d65223a227368697070696e67222c226163746f725f6e616d65223a2273686970222c2261726773223a5b335d2c226b7761726773223a7b7d2c226f7074696f6e73223a7b7d2c226d6573736167655f6964223a2233636465623131632d373466302d343230632d623836342d386565643231386539333561222c226d6573736167655f74696d657374616d70223a313739393132353136353236327d', '2027-01-05 04:59:25.262341', '2027-01-05 04:59:25.264357');
DELETE FROM pillarbox_hold;
INSERT INTO pillarbox_hold VALUES
(10, 334477765055357002, 126497359735365774, 'dead', 9, NULL, '2027-01-05 04:59:23.144889', 'orders', 'permanent: the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.', NULL);
DELETE FROM pillarbox_inbox_consumer;
INSERT INTO pillarbox_inbox_consumer VALUES
('billing', 'vm-14393-d038cb', '2027-01-05 04:59:24.963269', '{"broker":"database","sources":["orders"],"unused_sources":[],"event_types":["order.placed"],"all_atomic":false,"any_atomic":false,"may_drop":false,"borrows_without_transaction":false,"uptime":1.9688268319999906,"stopped":true,"interval":null,"paused":false,"confirmed_pause":"","problem":"","problem_seconds":0.9683772729999873,"rate":3.0475001165567357,"retried":0,"duplicates":0,"buffered":0,"lag":0.0,"handling":"","handling_source":"","handling_seconds":0.0,"time_limited":null,"handler_timeout":null,"workers":null,"free_workers":0,"max_parked":100000,"max_parked_bytes":1073741824,"since_applied":0.9683772729999873,"history":[[24,6,1]],"queues":{},"competing":false,"dropped_types":{},"ignored":[]}'),
('stock', 'vm-14393-2cfc3c', '2027-01-05 04:59:25.032407', '{"broker":"database","sources":["orders"],"unused_sources":[],"event_types":["order.placed"],"all_atomic":true,"any_atomic":true,"may_drop":false,"borrows_without_transaction":false,"uptime":2.041635835999955,"stopped":true,"interval":null,"paused":false,"confirmed_pause":"","problem":"","problem_seconds":0.041259116999981416,"rate":2.9388198885435965,"retried":1,"duplicates":0,"buffered":0,"lag":0.0,"handling":"","handling_source":"","handling_seconds":0.0,"time_limited":null,"handler_timeout":null,"workers":null,"free_workers":0,"max_parked":100000,"max_parked_bytes":1073741824,"since_applied":1.037600709000003,"history":[[25,6,1]],"queues":{},"competing":false,"dropped_types":{},"ignored":[]}');
DELETE FROM pillarbox_inbox_effect;
INSERT INTO pillarbox_inbox_effect VALUES
('73dffba3-2fe2-5170-bb2b-e3cf0d698f33', 'billing', '01a2e437-5999-75a0-99ed-84f14fd69d6f', 'charge', 'done', 1, '82132b57fc2de4b180d873f31479e352', '2027-01-05 04:59:23.228332', '2027-01-05 04:59:23.231470', '{"charge":4}', NULL, NULL),
('9154641c-3449-585f-b269-e885d3c6aed4', 'billing', '01a2e437-599a-720c-9758-c4eaf4467234', 'charge', 'done', 1, '04d5389577ef4d81c6b29deb16b1afc2', '2027-01-05 04:59:23.223577', '2027-01-05 04:59:23.226973', '{"charge":5}', NULL, NULL),
('917079b2-3f7c-54ab-be1a-33a8f2306e20', 'billing', '01a2e437-5999-75a0-99ed-84f14fd69c99', 'charge', 'done', 1, '0a78d7c1b6cf0184c354a30d198f6e3d', '2027-01-05 04:59:23.225104', '2027-01-05 04:59:23.227733', '{"charge":3}', NULL, NULL),
('ad1d70c5-bc84-57e9-8845-22b81c7204a0', 'billing', '01a2e437-5991-76f4-b377-747f977cd8c9', 'charge', 'done', 1, '6b5a0cf17892dc0120bd7670584b8dd1', '2027-01-05 04:59:23.206281', '2027-01-05 04:59:23.210141', '{"charge":0}', NULL, NULL),
('cdb59b41-25a9-5074-824a-3732a6773e24', 'billing', '01a2e437-5996-75e9-ad09-de99b8c2406c', 'charge', 'done', 1, '9a3a0ae89e126f5c239fcd4389a4e5e6', '2027-01-05 04:59:23.207758', '2027-01-05 04:59:23.212930', '{"charge":1}', NULL, NULL),
('dc719806-2c10-54ea-a12e-b3ef8e82d254', 'billing', '01a2e437-599b-7658-92e5-dbf2da969559', 'charge', 'done', 1, '588e5083caa5d3acc9bb9a5bf61064d7', '2027-01-05 04:59:23.247716', '2027-01-05 04:59:23.248721', '{"charge":7}', NULL, NULL),
('e371f23d-836c-5dd0-a9c8-73f5982c870c', 'billing', '01a2e437-5998-7038-9166-36aa1ece082b', 'charge', 'done', 1, '796fa7d8564232c954063bf059b35cef', '2027-01-05 04:59:23.203027', '2027-01-05 04:59:23.211440', '{"charge":2}', NULL, NULL);
DELETE FROM pillarbox_inbox_event;
INSERT INTO pillarbox_inbox_event VALUES
('billing', '01a2e437-5991-76f4-b377-747f977cd8c9', '2027-01-05 04:59:23.216891'),
('billing', '01a2e437-5996-75e9-ad09-de99b8c2406c', '2027-01-05 04:59:23.223957'),
('billing', '01a2e437-5998-7038-9166-36aa1ece082b', '2027-01-05 04:59:23.215749'),
('billing', '01a2e437-5999-75a0-99ed-84f14fd69d6f', '2027-01-05 04:59:23.242287'),
('billing', '01a2e437-599a-720c-9758-c4eaf4467234', '2027-01-05 04:59:23.237313'),
('billing', '01a2e437-599b-7658-92e5-dbf2da969559', '2027-01-05 04:59:23.251856'),
('stock', '01a2e437-5991-76f4-b377-747f977cd8c9', '2027-01-05 04:59:23.187880'),
('stock', '01a2e437-5996-75e9-ad09-de99b8c2406c', '2027-01-05 04:59:23.179071'),
('stock', '01a2e437-5998-7038-9166-36aa1ece082b', '2027-01-05 04:59:23.196191'),
('stock', '01a2e437-5999-75a0-99ed-84f14fd69d6f', '2027-01-05 04:59:23.191084'),
('stock', '01a2e437-599a-720c-9758-c4eaf4467234', '2027-01-05 04:59:23.203501'),
('stock', '01a2e437-599b-7658-92e5-dbf2da969559', '2027-01-05 04:59:23.198973');
DELETE FROM pillarbox_inbox_event_type;
INSERT INTO pillarbox_inbox_event_type VALUES
('billing', 'order.placed', 1, NULL),
('stock', 'order.placed', 1, NULL);
DELETE FROM pillarbox_inbox_hold;
INSERT INTO pillarbox_inbox_hold VALUES
(388781298511857742, 'billing', 'orders', NULL, '2027-01-05 04:59:23.239774', '', 0, NULL, 0, 0, '2027-01-05 04:59:23.239774'),
(388781298511857742, 'stock', 'orders', '2027-01-05 04:59:23.652627', '2027-01-05 04:59:23.205627', '', 0, NULL, 1, 0, '2027-01-05 04:59:23.205627');
DELETE FROM pillarbox_inbox_parked;
INSERT INTO pillarbox_inbox_parked VALUES
(388781298511857742, 'billing', 1, '01a2e437-5999-75a0-99ed-84f14fd69c99', 'DEAD', '2027-01-05 04:59:23.240730', 217, 'orders', '3/1', 'order.placed', 'order', '0', 1, '2027-01-05 04:59:23.240730', NULL, 'KeyError: ''total''', 'Traceback (most recent call last):
  File "/srv/shop/store.py", line 48, in pay
    fail_for_order_3(event)
  File "/srv/shop/store.py", line 36, in fail_for_order_3
    raise KeyError("total")
KeyError: ''total''', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2e437-5999-75a0-99ed-84f14fd69c99","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:22.393306Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a337d'),
(388781298511857742, 'billing', 2, '01a2e437-599b-7658-92e5-dbf2da9694ec', 'HELD', '2027-01-05 04:59:23.240730', 217, 'orders', '3/2', 'order.placed', 'order', '0', 0, NULL, NULL, '', '', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2e437-599b-7658-92e5-dbf2da9694ec","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:22.395108Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a367d'),
(388781298511857742, 'stock', 1, '01a2e437-5999-75a0-99ed-84f14fd69c99', 'RETRY', '2027-01-05 04:59:23.208193', 217, 'orders', '3/1', 'order.placed', 'order', '0', 1, '2027-01-05 04:59:23.208193', NULL, 'KeyError: ''total''', 'Traceback (most recent call last):
  File "/srv/shop/store.py", line 42, in reserve
    fail_for_order_3(event)
  File "/srv/shop/store.py", line 36, in fail_for_order_3
    raise KeyError("total")
KeyError: ''total''', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2e437-5999-75a0-99ed-84f14fd69c99","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:22.393306Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a337d'),
(388781298511857742, 'stock', 2, '01a2e437-599b-7658-92e5-dbf2da9694ec', 'HELD', '2027-01-05 04:59:23.208193', 217, 'orders', '3/2', 'order.placed', 'order', '0', 0, NULL, NULL, '', '', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2e437-599b-7658-92e5-dbf2da9694ec","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:22.395108Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a367d');
DELETE FROM pillarbox_inbox_pruning;
INSERT INTO pillarbox_inbox_pruning VALUES
('billing', '2027-01-05 04:59:24.929619', '', '2027-01-05 04:59:24.930061', ''),
('stock', '2027-01-05 04:59:24.917860', '', '2027-01-05 04:59:24.918333', '');
DELETE FROM pillarbox_inbox_revision;
INSERT INTO pillarbox_inbox_revision VALUES
(1);
DELETE FROM pillarbox_meta;
INSERT INTO pillarbox_meta VALUES
(1, 1, 16, 'sha256-60', 'polling');
DELETE FROM pillarbox_parked;
INSERT INTO pillarbox_parked VALUES
(1, 483324709114861553, 13, 0, 'SCHEDULED', '2100-01-01 00:00:00', 0, NULL, '', '2027-01-05 04:59:25.242120', 0, 126497359735365774),
(10, 334477765055357002, 9, 0, 'DEAD', NULL, 1, 'rejected', 'permanent: the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.', '2027-01-05 04:59:23.145763', 0, 126497359735365774),
(10, 334477765055357002, 10, 0, 'HELD', NULL, 0, NULL, 'held: waiting for event row 9, which has the same key', '2027-01-05 04:59:23.145763', 0, 126497359735365774);
DELETE FROM pillarbox_partition;
INSERT INTO pillarbox_partition VALUES
(0, '', 2, 1384461170575762929, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(1, '', 2, 3320042842289195746, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(2, '', 2, 1883325604615600961, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(3, '', 2, 150470133146667125, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(4, '', 2, 345564116144045570, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(5, '', 2, 4158987261605996420, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(6, '', 2, 1107342263895361509, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(7, '', 2, 2783216316117039661, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(8, '', 2, 1556656710424581975, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(9, '', 2, 2360226655489994195, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(10, '', 2, 2896906051351128746, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(11, '', 2, 1315897273401447289, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(12, '', 2, 980327007283681819, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(13, '', 2, 3813502860347634703, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(14, '', 2, 176959328099755348, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(15, '', 2, 1760842877263886309, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0);
DELETE FROM pillarbox_ready;
INSERT INTO pillarbox_ready VALUES
(1, 15, 0, 63286624121093969, 0, 0),
(2, 16, 0, 137237948120238066, 0, 0),
(3, 12, 0, 432009897232336627, 0, 0),
(12, 14, 0, 442956784420323692, 0, 0),
(14, 11, 0, 956792697637953902, 0, 0);
DELETE FROM pillarbox_receipt;
INSERT INTO pillarbox_receipt VALUES
(1, 0, '2027-01-05 04:59:23.146004', 'vm-14393-ee7b808c70', 1, 3, 0),
(2, 0, '2027-01-05 04:59:23.146004', 'vm-14393-ee7b808c70', 1, 14, 0),
(3, 0, '2027-01-05 04:59:23.146004', 'vm-14393-ee7b808c70', 1, 14, 1),
(4, 0, '2027-01-05 04:59:23.146004', 'vm-14393-ee7b808c70', 1, 3, 1),
(5, 0, '2027-01-05 04:59:23.146004', 'vm-14393-ee7b808c70', 1, 14, 2),
(6, 0, '2027-01-05 04:59:23.146004', 'vm-14393-ee7b808c70', 1, 14, 3),
(7, 0, '2027-01-05 04:59:23.146004', 'vm-14393-ee7b808c70', 1, 3, 2),
(8, 0, '2027-01-05 04:59:23.146004', 'vm-14393-ee7b808c70', 1, 14, 4);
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
(0),
(4),
(2),
(7),
(5);
COMMIT;
