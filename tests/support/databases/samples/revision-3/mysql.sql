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
CREATE TABLE IF NOT EXISTS pillarbox_publication (
    publication VARCHAR(100) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
    builder VARCHAR(64) CHARACTER SET ascii COLLATE ascii_bin,
    seen_at DATETIME(6),
    checked_at DATETIME(6),
    problem MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    PRIMARY KEY (publication)
) ENGINE=InnoDB ROW_FORMAT=DYNAMIC;
CREATE TABLE IF NOT EXISTS pillarbox_marker (
    publication VARCHAR(100) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
    priority SMALLINT NOT NULL,
    marker_id BIGINT NOT NULL,
    source VARCHAR(32) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
    row_key MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    marked_at DATETIME(6) NOT NULL,
    error MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    PRIMARY KEY (publication, priority, marker_id)
) ENGINE=InnoDB ROW_FORMAT=DYNAMIC;
CREATE TABLE IF NOT EXISTS pillarbox_ledger (
    publication VARCHAR(100) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
    row_key VARCHAR(600) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    digest VARCHAR(32) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
    event_id VARCHAR(36) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
    deletion MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    deletion_digest VARCHAR(32) CHARACTER SET ascii COLLATE ascii_bin,
    PRIMARY KEY (publication, row_key),
    INDEX pillarbox_deletion (deletion_digest)
) ENGINE=InnoDB ROW_FORMAT=DYNAMIC;
INSERT INTO pillarbox_revision (revision) SELECT MAX(revision) + 1 FROM pillarbox_revision WHERE revision = 2;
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
INSERT INTO pillarbox_inbox_revision (revision) SELECT MAX(revision) + 1 FROM pillarbox_inbox_revision WHERE revision = 2;
COMMIT;
CREATE TABLE reserved (n INTEGER);
BEGIN;
DELETE FROM pillarbox_attempt;
INSERT INTO pillarbox_attempt VALUES
(9, 0, '2027-01-10 01:13:52.901284', 'vm-15092-d8405467fb', 'rejected', 'the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.');
DELETE FROM pillarbox_broker_message;
INSERT INTO pillarbox_broker_message VALUES
(4, 0, '"0"', '{"id":"01a2fd28-a622-7122-865c-807214aedaba","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-10T01:13:49.346229Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a307d', '2027-01-10 01:13:52.897540'),
(4, 1, '"0"', '{"id":"01a2fd28-a636-7075-9b3a-770c2b2c6aa4","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-10T01:13:49.366538Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a337d', '2027-01-10 01:13:52.897540'),
(4, 2, '"0"', '{"id":"01a2fd28-a63e-7568-9bcd-8f92df414fd7","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-10T01:13:49.374390Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a367d', '2027-01-10 01:13:52.897540'),
(15, 0, '"1"', '{"id":"01a2fd28-a62f-763b-89ad-6d0ed5ebd176","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-10T01:13:49.359889Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', X'7b226e223a317d', '2027-01-10 01:13:52.897540'),
(15, 1, '"2"', '{"id":"01a2fd28-a634-70eb-bb80-23f670d1d43e","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-10T01:13:49.364207Z","contentType":"application/json","aggregateType":"order","aggregateId":"2"}', X'7b226e223a327d', '2027-01-10 01:13:52.897540'),
(15, 2, '"1"', '{"id":"01a2fd28-a639-764b-957c-75e5243316b6","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-10T01:13:49.369560Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', X'7b226e223a347d', '2027-01-10 01:13:52.897540'),
(15, 3, '"2"', '{"id":"01a2fd28-a63c-75c5-a59a-912c8ad8071c","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-10T01:13:49.372030Z","contentType":"application/json","aggregateType":"order","aggregateId":"2"}', X'7b226e223a357d', '2027-01-10 01:13:52.897540'),
(15, 4, '"1"', '{"id":"01a2fd28-a640-766d-88c2-57932569c857","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-10T01:13:49.376766Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', X'7b226e223a377d', '2027-01-10 01:13:52.897540');
DELETE FROM pillarbox_broker_offset;
INSERT INTO pillarbox_broker_offset VALUES
(1, 'billing', 0, 'fa11d5786d9cbb4724966dfe'),
(1, 'stock', 0, '2e107da76b1c7ce5943320dc'),
(2, 'billing', 0, 'fa11d5786d9cbb4724966dfe'),
(2, 'stock', 0, '2e107da76b1c7ce5943320dc'),
(3, 'billing', 0, 'fa11d5786d9cbb4724966dfe'),
(3, 'stock', 0, '2e107da76b1c7ce5943320dc'),
(4, 'billing', 3, 'fa11d5786d9cbb4724966dfe'),
(4, 'stock', 3, '2e107da76b1c7ce5943320dc'),
(5, 'billing', 0, 'fa11d5786d9cbb4724966dfe'),
(5, 'stock', 0, '2e107da76b1c7ce5943320dc'),
(6, 'billing', 0, 'fa11d5786d9cbb4724966dfe'),
(6, 'stock', 0, '2e107da76b1c7ce5943320dc'),
(7, 'billing', 0, 'fa11d5786d9cbb4724966dfe'),
(7, 'stock', 0, '2e107da76b1c7ce5943320dc'),
(8, 'billing', 0, 'fa11d5786d9cbb4724966dfe'),
(8, 'stock', 0, '2e107da76b1c7ce5943320dc'),
(9, 'billing', 0, 'fa11d5786d9cbb4724966dfe'),
(9, 'stock', 0, '2e107da76b1c7ce5943320dc'),
(10, 'billing', 0, 'fa11d5786d9cbb4724966dfe'),
(10, 'stock', 0, '2e107da76b1c7ce5943320dc'),
(11, 'billing', 0, 'fa11d5786d9cbb4724966dfe'),
(11, 'stock', 0, '2e107da76b1c7ce5943320dc'),
(12, 'billing', 0, 'fa11d5786d9cbb4724966dfe'),
(12, 'stock', 0, '2e107da76b1c7ce5943320dc'),
(13, 'billing', 0, 'fa11d5786d9cbb4724966dfe'),
(13, 'stock', 0, '2e107da76b1c7ce5943320dc'),
(14, 'billing', 0, 'fa11d5786d9cbb4724966dfe'),
(14, 'stock', 0, '2e107da76b1c7ce5943320dc'),
(15, 'billing', 5, 'fa11d5786d9cbb4724966dfe'),
(15, 'stock', 5, '2e107da76b1c7ce5943320dc'),
(16, 'billing', 0, 'fa11d5786d9cbb4724966dfe'),
(16, 'stock', 0, '2e107da76b1c7ce5943320dc');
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
(1, '01a2fd28-a622-7122-865c-807214aedaba', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a307d', '2027-01-10 01:13:49.346229', '2027-01-10 01:13:49.355102'),
(2, '01a2fd28-a62f-763b-89ad-6d0ed5ebd176', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a317d', '2027-01-10 01:13:49.359889', '2027-01-10 01:13:49.360548'),
(3, '01a2fd28-a634-70eb-bb80-23f670d1d43e', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a327d', '2027-01-10 01:13:49.364207', '2027-01-10 01:13:49.364797'),
(4, '01a2fd28-a636-7075-9b3a-770c2b2c6aa4', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a337d', '2027-01-10 01:13:49.366538', '2027-01-10 01:13:49.367149'),
(5, '01a2fd28-a639-764b-957c-75e5243316b6', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a347d', '2027-01-10 01:13:49.369560', '2027-01-10 01:13:49.370083'),
(6, '01a2fd28-a63c-75c5-a59a-912c8ad8071c', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a357d', '2027-01-10 01:13:49.372030', '2027-01-10 01:13:49.372515'),
(7, '01a2fd28-a63e-7568-9bcd-8f92df414fd7', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a367d', '2027-01-10 01:13:49.374390', '2027-01-10 01:13:49.374903'),
(8, '01a2fd28-a640-766d-88c2-57932569c857', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a377d', '2027-01-10 01:13:49.376766', '2027-01-10 01:13:49.377297'),
(9, '01a2fd28-a643-74af-82d0-38ede46bb403', 'order.placed', 1, 'order', '10', '10', 'orders', NULL, NULL, '{', 'application/json', X'7b226e223a31307d', '2027-01-10 01:13:49.379108', '2027-01-10 01:13:49.379597'),
(10, '01a2fd28-a646-765f-b26e-90bf1a905ce8', 'order.placed', 1, 'order', '10', '10', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a31317d', '2027-01-10 01:13:49.382742', '2027-01-10 01:13:49.383128'),
(11, '01a2fd28-c2c0-7483-b91d-b154e1239796', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a387d', '2027-01-10 01:13:56.672214', '2027-01-10 01:13:56.672980'),
(12, '01a2fd28-c2c2-7752-8c61-75717aa070cf', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a397d', '2027-01-10 01:13:56.674618', '2027-01-10 01:13:56.674938'),
(13, '01a2fd28-c2c4-7578-9c37-5b386ec8e2de', 'order.placed', 1, 'order', '12', '12', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a31327d', '2027-01-10 01:13:56.676226', '2027-01-10 01:13:56.678790'),
(14, '01a2fd28-c2db-7525-bcb7-d10b9cf77166', 'shop.bill', 1, NULL, NULL, NULL, 'celery:shop/celery', NULL, NULL, '{"celeryOptions":"{\\"correlation_id\\":\\"bill-1\\",\\"reply_to\\":\\"05f953f5-52eb-33fc-b929-418bf2f2df04\\",\\"priority\\":5,\\"headers\\":{\\"lang\\":\\"py\\",\\"task\\":\\"shop.bill\\",\\"id\\":\\"bill-1\\",\\"shadow\\":null,\\"eta\\":null,\\"expires\\":null,\\"group\\":null,\\"group_index\\":null,\\"retries\\":0,\\"timelimit\\":[null,null],\\"root_id\\":\\"bill-1\\",\\"parent_id\\":null,\\"argsrepr\\":\\"(''the \\\\\\"first\\\\\\" 订单'',)\\",\\"kwargsrepr\\":\\"{}\\",\\"origin\\":\\"gen15064@vm\\",\\"ignore_result\\":null,\\"replaced_task_nesting\\":0,\\"stamped_headers\\":null,\\"stamps\\":{}},\\"content_encoding\\":\\"utf-8\\"}","correlation_id":"bill-1"}', 'application/json', X'5b5b22746865205c2266697273745c22205c75386261325c7535333535225d2c207b7d2c207b2263616c6c6261636b73223a206e756c6c2c20226572726261636b73223a206e756c6c2c2022636861696e223a206e756c6c2c202263686f7264223a206e756c6c7d5d', '2027-01-10 01:13:56.737836', '2027-01-10 01:13:56.744966'),
(15, '01a2fd28-c309-70e8-a187-95f49cbe4d0d', 'shop.mail', 1, NULL, NULL, NULL, 'celery:shop/mail', 'mail', NULL, '{"celeryOptions":"{\\"correlation_id\\":\\"mail-2\\",\\"reply_to\\":\\"05f953f5-52eb-33fc-b929-418bf2f2df04\\",\\"headers\\":{\\"lang\\":\\"py\\",\\"task\\":\\"shop.mail\\",\\"id\\":\\"mail-2\\",\\"shadow\\":null,\\"eta\\":null,\\"expires\\":null,\\"group\\":null,\\"group_index\\":null,\\"retries\\":0,\\"timelimit\\":[null,null],\\"root_id\\":\\"mail-2\\",\\"parent_id\\":null,\\"argsrepr\\":\\"(2,)\\",\\"kwargsrepr\\":\\"{}\\",\\"origin\\":\\"gen15064@vm\\",\\"ignore_result\\":null,\\"replaced_task_nesting\\":0,\\"stamped_headers\\":null,\\"stamps\\":{}},\\"content_encoding\\":\\"utf-8\\"}","correlation_id":"mail-2","celeryExchange":"news","celeryQueue":"mail"}', 'application/json', X'5b5b325d2c207b7d2c207b2263616c6c6261636b73223a206e756c6c2c20226572726261636b73223a206e756c6c2c2022636861696e223a206e756c6c2c202263686f7264223a206e756c6c7d5d', '2027-01-10 01:13:56.746666', '2027-01-10 01:13:56.747523'),
(16, '80618598-ed2d-49e6-aae7-9afc49d0a59a', 'ship', 1, NULL, NULL, NULL, 'dramatiq:default/shipping', NULL, NULL, NULL, 'application/json', X'7b2271756575655f6e616d65223a227368697070696e67222c226163746f725f6e616d65223a2273686970222c2261726773223a5b335d2c226b7761726773223a7b7d2c226f7074696f6e73223a7b7d2c226d6573736167655f6964223a2238303631383539382d656432642d343965362d616165372d396166633439643061353961222c226d6573736167655f74696d657374616d70223a313739393534333633363734387d', '2027-01-10 01:13:56.748320', '2027-01-10 01:13:56.770497');
DELETE FROM pillarbox_hold;
INSERT INTO pillarbox_hold VALUES
(10, 334477765055357002, 126497359735365774, 'dead', 9, NULL, '2027-01-10 01:13:52.904837', 'orders', 'permanent: the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.', NULL);
DELETE FROM pillarbox_inbox_consumer;
INSERT INTO pillarbox_inbox_consumer VALUES
('billing', 'vm-15092-7fdb42', '2027-01-10 01:13:55.306838', '{"broker":"database","sources":["orders"],"unused_sources":[],"event_types":["order.placed"],"all_atomic":false,"any_atomic":false,"may_drop":false,"borrows_without_transaction":false,"uptime":2.801381747999926,"ready_seconds":0.0,"stopped":true,"interval":null,"paused":false,"confirmed_pause":"","problem":"","problem_seconds":0.30606916399995043,"rate":2.210462446571268,"retried":0,"duplicates":0,"buffered":0,"lag":0.0,"handling":"","handling_source":"","handling_seconds":0.0,"time_limited":null,"handler_timeout":null,"workers":null,"free_workers":0,"max_parked":100000,"max_parked_bytes":1073741824,"since_applied":1.7136406039999201,"history":[[55,6,1]],"queues":{},"competing":false,"dropped_types":{},"ignored":[],"handler_digests":{},"has_connected":true}'),
('stock', 'vm-15092-728bc7', '2027-01-10 01:13:55.319063', '{"broker":"database","sources":["orders"],"unused_sources":[],"event_types":["order.placed"],"all_atomic":true,"any_atomic":true,"may_drop":false,"borrows_without_transaction":false,"uptime":2.81475276499998,"ready_seconds":0.0,"stopped":true,"interval":null,"paused":false,"confirmed_pause":"","problem":"","problem_seconds":0.012308576000009452,"rate":2.1380799971211877,"retried":1,"duplicates":0,"buffered":0,"lag":0.0,"handling":"","handling_source":"","handling_seconds":0.0,"time_limited":null,"handler_timeout":null,"workers":null,"free_workers":0,"max_parked":100000,"max_parked_bytes":1073741824,"since_applied":1.7259491799999296,"history":[[55,6,1]],"queues":{},"competing":false,"dropped_types":{},"ignored":[],"handler_digests":{},"has_connected":true}');
DELETE FROM pillarbox_inbox_effect;
INSERT INTO pillarbox_inbox_effect VALUES
('01ca829e-9b15-5b31-96cc-867378076e57', 'billing', '01a2fd28-a639-764b-957c-75e5243316b6', 'charge', 'done', 1, '50f01e1af2386497d21204bd108a26d4', '2027-01-10 01:13:53.086163', '2027-01-10 01:13:53.096652', '{"charge":4}', NULL, NULL, 'b15b3294f43f51be292018891d12b760426860e3346d5c531c20605b30167b3a'),
('335fbb95-8bfb-53f8-a270-8959c4df100f', 'billing', '01a2fd28-a640-766d-88c2-57932569c857', 'charge', 'done', 1, '350003ff48eb44381cdbe16a07c0a5fb', '2027-01-10 01:13:53.136669', '2027-01-10 01:13:53.141234', '{"charge":7}', NULL, NULL, 'b15b3294f43f51be292018891d12b760426860e3346d5c531c20605b30167b3a'),
('92f8396d-cbdd-54d4-b475-700c269c92cb', 'billing', '01a2fd28-a63c-75c5-a59a-912c8ad8071c', 'charge', 'done', 1, '7e76b272ae0a8be6b78a4f7b900ef7a1', '2027-01-10 01:13:53.085610', '2027-01-10 01:13:53.107649', '{"charge":5}', NULL, NULL, 'ed53231f29199a97152464e58651cfe50d92db1f1e764c8ad9f87b401826b613'),
('a13ee9f0-c5ed-596b-bbbc-78161e1c3568', 'billing', '01a2fd28-a62f-763b-89ad-6d0ed5ebd176', 'charge', 'done', 1, 'd18e3b52cc840c65afd3e86ceac604b4', '2027-01-10 01:13:53.047776', '2027-01-10 01:13:53.058693', '{"charge":1}', NULL, NULL, 'b15b3294f43f51be292018891d12b760426860e3346d5c531c20605b30167b3a'),
('a1a716e3-3d2a-5b3a-adc6-5345c1595feb', 'billing', '01a2fd28-a622-7122-865c-807214aedaba', 'charge', 'done', 1, '2c7712567edff9e18f55962c6d793b14', '2027-01-10 01:13:53.030253', '2027-01-10 01:13:53.033031', '{"charge":0}', NULL, NULL, '3e429e19995b5a2746ebcc7e37ae349daff6d5387b41d4a9e99c13790c05595c'),
('c6976e52-924a-52fb-9323-d2934a01462e', 'billing', '01a2fd28-a636-7075-9b3a-770c2b2c6aa4', 'charge', 'done', 1, 'aca0d1a6ce1c1b0ca649f85781e402de', '2027-01-10 01:13:53.067981', '2027-01-10 01:13:53.080197', '{"charge":3}', NULL, NULL, '3e429e19995b5a2746ebcc7e37ae349daff6d5387b41d4a9e99c13790c05595c'),
('ed86bc30-db5e-5be6-a821-29d2317ce0a6', 'billing', '01a2fd28-a634-70eb-bb80-23f670d1d43e', 'charge', 'done', 1, '39867eb21689db659875bb87da6337ad', '2027-01-10 01:13:53.040886', '2027-01-10 01:13:53.051640', '{"charge":2}', NULL, NULL, 'ed53231f29199a97152464e58651cfe50d92db1f1e764c8ad9f87b401826b613');
DELETE FROM pillarbox_inbox_event;
INSERT INTO pillarbox_inbox_event VALUES
('billing', '01a2fd28-a622-7122-865c-807214aedaba', '2027-01-10 01:13:53.045237'),
('billing', '01a2fd28-a62f-763b-89ad-6d0ed5ebd176', '2027-01-10 01:13:53.071015'),
('billing', '01a2fd28-a634-70eb-bb80-23f670d1d43e', '2027-01-10 01:13:53.071015'),
('billing', '01a2fd28-a639-764b-957c-75e5243316b6', '2027-01-10 01:13:53.127779'),
('billing', '01a2fd28-a63c-75c5-a59a-912c8ad8071c', '2027-01-10 01:13:53.127779'),
('billing', '01a2fd28-a640-766d-88c2-57932569c857', '2027-01-10 01:13:53.145712'),
('stock', '01a2fd28-a622-7122-865c-807214aedaba', '2027-01-10 01:13:52.919750'),
('stock', '01a2fd28-a62f-763b-89ad-6d0ed5ebd176', '2027-01-10 01:13:53.000769'),
('stock', '01a2fd28-a634-70eb-bb80-23f670d1d43e', '2027-01-10 01:13:52.957607'),
('stock', '01a2fd28-a639-764b-957c-75e5243316b6', '2027-01-10 01:13:53.013997'),
('stock', '01a2fd28-a63c-75c5-a59a-912c8ad8071c', '2027-01-10 01:13:52.989919'),
('stock', '01a2fd28-a640-766d-88c2-57932569c857', '2027-01-10 01:13:53.022700');
DELETE FROM pillarbox_inbox_event_type;
INSERT INTO pillarbox_inbox_event_type VALUES
('billing', 'order.placed', 1, NULL, '{"orders":{"store.pay":null}}'),
('stock', 'order.placed', 1, NULL, '{"orders":{"store.reserve":null}}');
DELETE FROM pillarbox_inbox_hold;
INSERT INTO pillarbox_inbox_hold VALUES
(388781298511857742, 'billing', 'orders', NULL, '2027-01-10 01:13:53.104810', '', 0, NULL, 0, 0, '2027-01-10 01:13:53.104810'),
(388781298511857742, 'stock', 'orders', '2027-01-10 01:13:53.994496', '2027-01-10 01:13:53.028496', '', 0, NULL, 1, 0, '2027-01-10 01:13:53.028496');
DELETE FROM pillarbox_inbox_parked;
INSERT INTO pillarbox_inbox_parked VALUES
(388781298511857742, 'billing', 1, '01a2fd28-a636-7075-9b3a-770c2b2c6aa4', 'DEAD', '2027-01-10 01:13:53.112015', 217, 'orders', '3/1', 'order.placed', 'order', '0', 1, '2027-01-10 01:13:53.112015', NULL, 'KeyError: ''total''', 'Traceback (most recent call last):
  File "/srv/shop/store.py", line 48, in pay
    fail_for_order_3(event)
  File "/srv/shop/store.py", line 36, in fail_for_order_3
    raise KeyError("total")
KeyError: ''total''', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2fd28-a636-7075-9b3a-770c2b2c6aa4","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-10T01:13:49.366538Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a337d'),
(388781298511857742, 'billing', 2, '01a2fd28-a63e-7568-9bcd-8f92df414fd7', 'HELD', '2027-01-10 01:13:53.112015', 217, 'orders', '3/2', 'order.placed', 'order', '0', 0, NULL, NULL, '', '', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2fd28-a63e-7568-9bcd-8f92df414fd7","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-10T01:13:49.374390Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a367d'),
(388781298511857742, 'stock', 1, '01a2fd28-a636-7075-9b3a-770c2b2c6aa4', 'RETRY', '2027-01-10 01:13:53.035823', 217, 'orders', '3/1', 'order.placed', 'order', '0', 1, '2027-01-10 01:13:53.035823', NULL, 'KeyError: ''total''', 'Traceback (most recent call last):
  File "/srv/shop/store.py", line 42, in reserve
    fail_for_order_3(event)
  File "/srv/shop/store.py", line 36, in fail_for_order_3
    raise KeyError("total")
KeyError: ''total''', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2fd28-a636-7075-9b3a-770c2b2c6aa4","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-10T01:13:49.366538Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a337d'),
(388781298511857742, 'stock', 2, '01a2fd28-a63e-7568-9bcd-8f92df414fd7', 'HELD', '2027-01-10 01:13:53.035823', 217, 'orders', '3/2', 'order.placed', 'order', '0', 0, NULL, NULL, '', '', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2fd28-a63e-7568-9bcd-8f92df414fd7","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-10T01:13:49.374390Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a367d');
DELETE FROM pillarbox_inbox_pruning;
INSERT INTO pillarbox_inbox_pruning VALUES
('billing', '2027-01-10 01:13:55.214241', '', '2027-01-10 01:13:55.216987', ''),
('stock', '2027-01-10 01:13:55.174962', '', '2027-01-10 01:13:55.179926', '');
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
(1, 483324709114861553, 13, 0, 'SCHEDULED', '2100-01-01 00:00:00', 0, NULL, '', '2027-01-10 01:13:56.679245', 0, 126497359735365774),
(10, 334477765055357002, 9, 0, 'DEAD', NULL, 1, 'rejected', 'permanent: the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.', '2027-01-10 01:13:52.906660', 0, 126497359735365774),
(10, 334477765055357002, 10, 0, 'HELD', NULL, 0, NULL, 'held: waiting for event row 9, which has the same key', '2027-01-10 01:13:52.906660', 0, 126497359735365774);
DELETE FROM pillarbox_partition;
INSERT INTO pillarbox_partition VALUES
(0, '', 2, 544698722497008841, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(1, '', 2, 2401077248190407544, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(2, '', 2, 4547695233066371558, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(3, '', 2, 185075264380021367, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(4, '', 2, 660460509929149143, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(5, '', 2, 2286544971223079404, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(6, '', 2, 2374138456622421269, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(7, '', 2, 3451341982401925302, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(8, '', 2, 730593395769992022, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(9, '', 2, 3897431970574898813, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(10, '', 2, 2912913861898578608, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(11, '', 2, 4104652678408775721, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(12, '', 2, 2016044104076699568, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(13, '', 2, 560826342464417835, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(14, '', 2, 4325305150358991062, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(15, '', 2, 4045001817474684332, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0);
DELETE FROM pillarbox_ready;
INSERT INTO pillarbox_ready VALUES
(2, 16, 0, 823372782446474562, 0, 0),
(3, 12, 0, 432009897232336627, 0, 0),
(3, 14, 0, 767485473161182611, 0, 0),
(12, 15, 0, 172558596517106828, 0, 0),
(14, 11, 0, 956792697637953902, 0, 0);
DELETE FROM pillarbox_receipt;
INSERT INTO pillarbox_receipt VALUES
(1, 0, '2027-01-10 01:13:52.908342', 'vm-15092-d8405467fb', 1, 3, 0),
(2, 0, '2027-01-10 01:13:52.908342', 'vm-15092-d8405467fb', 1, 14, 0),
(3, 0, '2027-01-10 01:13:52.908342', 'vm-15092-d8405467fb', 1, 14, 1),
(4, 0, '2027-01-10 01:13:52.908342', 'vm-15092-d8405467fb', 1, 3, 1),
(5, 0, '2027-01-10 01:13:52.908342', 'vm-15092-d8405467fb', 1, 14, 2),
(6, 0, '2027-01-10 01:13:52.908342', 'vm-15092-d8405467fb', 1, 14, 3),
(7, 0, '2027-01-10 01:13:52.908342', 'vm-15092-d8405467fb', 1, 3, 2),
(8, 0, '2027-01-10 01:13:52.908342', 'vm-15092-d8405467fb', 1, 14, 4);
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
('2027-01-10 01:13:00', 'orders', 0, 0, 8, 1);
DELETE FROM reserved;
INSERT INTO reserved VALUES
(0),
(2),
(5),
(1),
(4),
(7);
COMMIT;
