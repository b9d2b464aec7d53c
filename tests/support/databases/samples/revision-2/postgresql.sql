BEGIN;
DO $$
BEGIN
  IF EXISTS (SELECT FROM pg_class WHERE relname IN ('pillarbox_revision', 'pillarbox_inbox_revision') AND (pg_table_is_visible(oid) OR current_schema() = 'public')) THEN
    RAISE 'This script creates the tables of Pillarbox, but they already exist.'
      USING HINT = 'To upgrade them, print the script with --since REVISION. For another copy, use --schema NAME. '
        'In Alembic, pass since= or schema=.';
  END IF;
END $$;
CREATE TABLE IF NOT EXISTS pillarbox_revision (
    revision SMALLINT NOT NULL,
    PRIMARY KEY (revision)
);
CREATE TABLE IF NOT EXISTS pillarbox_event (
    id BIGSERIAL NOT NULL,
    event_id VARCHAR(36) COLLATE "C" NOT NULL,
    event_type VARCHAR(255) NOT NULL,
    schema_version INTEGER NOT NULL,
    aggregate_type VARCHAR(255),
    aggregate_id VARCHAR(255),
    event_key VARCHAR(255) COLLATE "C",
    destination VARCHAR(255) NOT NULL,
    routing_key VARCHAR(255),
    more_destinations TEXT,
    headers TEXT,
    content_type VARCHAR(255) NOT NULL,
    payload BYTEA NOT NULL,
    occurred_at TIMESTAMP(6) WITH TIME ZONE NOT NULL,
    recorded_at TIMESTAMP(6) WITH TIME ZONE NOT NULL,
    PRIMARY KEY (id),
    CONSTRAINT pillarbox_event_event_id UNIQUE (event_id),
    CHECK (
        LEAST(occurred_at, recorded_at) >= '0001-01-01 00:00+00'
        AND GREATEST(occurred_at, recorded_at) < '10000-01-01 00:00+00'
    )
);
CREATE INDEX IF NOT EXISTS pillarbox_event_key ON pillarbox_event (event_key, id);
CREATE TABLE IF NOT EXISTS pillarbox_ready (
    partition_no SMALLINT NOT NULL,
    id BIGINT NOT NULL,
    destination_no SMALLINT NOT NULL,
    key_hash BIGINT NOT NULL,
    isolated_attempts SMALLINT DEFAULT '0' NOT NULL,
    attempts SMALLINT DEFAULT '0' NOT NULL,
    PRIMARY KEY (partition_no, id, destination_no),
    CONSTRAINT pillarbox_ready_partition CHECK (key_hash >= 0 AND partition_no = MOD(key_hash, 16))
) WITH (
  fillfactor = 70, vacuum_truncate = off,
  autovacuum_vacuum_threshold = 5000, autovacuum_vacuum_scale_factor = 0,
  autovacuum_analyze_threshold = 5000, autovacuum_analyze_scale_factor = 0
);
CREATE TABLE IF NOT EXISTS pillarbox_parked (
    partition_no SMALLINT NOT NULL,
    key_hash BIGINT NOT NULL,
    id BIGINT NOT NULL,
    destination_no SMALLINT NOT NULL,
    state VARCHAR(16) COLLATE "C" NOT NULL,
    due_at TIMESTAMP(6) WITH TIME ZONE,
    attempts SMALLINT NOT NULL,
    cause VARCHAR(32),
    error TEXT NOT NULL,
    error_at TIMESTAMP(6) WITH TIME ZONE NOT NULL,
    isolated_attempts SMALLINT DEFAULT '0' NOT NULL,
    destination_hash BIGINT DEFAULT '0' NOT NULL,
    PRIMARY KEY (partition_no, key_hash, id, destination_no)
) WITH (
  vacuum_truncate = off,
  autovacuum_vacuum_threshold = 5000, autovacuum_vacuum_scale_factor = 0,
  autovacuum_analyze_threshold = 5000, autovacuum_analyze_scale_factor = 0
);
CREATE INDEX IF NOT EXISTS pillarbox_parked_due ON pillarbox_parked (state, due_at, partition_no, id);
CREATE INDEX IF NOT EXISTS pillarbox_parked_state ON pillarbox_parked (state, id);
CREATE TABLE IF NOT EXISTS pillarbox_partition (
    partition_no SMALLINT NOT NULL,
    owner VARCHAR(64) DEFAULT '' NOT NULL,
    token BIGINT DEFAULT '0' NOT NULL,
    nonce BIGINT DEFAULT '0' NOT NULL,
    leased_until TIMESTAMP(6) WITH TIME ZONE DEFAULT '1970-01-01 00:00:00' NOT NULL,
    lease_ms INTEGER DEFAULT '0' NOT NULL,
    low_watermark BIGINT DEFAULT '0' NOT NULL,
    in_flight_max_id BIGINT DEFAULT '0' NOT NULL,
    recovery_max_id BIGINT DEFAULT '0' NOT NULL,
    crashes SMALLINT DEFAULT '0' NOT NULL,
    PRIMARY KEY (partition_no)
) WITH (
  fillfactor = 70, vacuum_truncate = off,
  autovacuum_vacuum_threshold = 1000, autovacuum_vacuum_scale_factor = 0,
  autovacuum_analyze_threshold = 1000, autovacuum_analyze_scale_factor = 0
);
CREATE TABLE IF NOT EXISTS pillarbox_hold (
    partition_no SMALLINT NOT NULL,
    key_hash BIGINT NOT NULL,
    destination_hash BIGINT NOT NULL,
    mode VARCHAR(16) COLLATE "C" NOT NULL,
    head_id BIGINT NOT NULL,
    due_at TIMESTAMP(6) WITH TIME ZONE,
    since TIMESTAMP(6) WITH TIME ZONE NOT NULL,
    destination VARCHAR(255) NOT NULL,
    reason TEXT NOT NULL,
    cause VARCHAR(32),
    PRIMARY KEY (partition_no, key_hash, destination_hash)
);
CREATE INDEX IF NOT EXISTS pillarbox_hold_mode ON pillarbox_hold (mode, partition_no) WHERE mode = 'drain';
CREATE TABLE IF NOT EXISTS pillarbox_relay (
    relay_id VARCHAR(64) COLLATE "C" NOT NULL,
    alive_until TIMESTAMP(6) WITH TIME ZONE NOT NULL,
    lease_ms INTEGER NOT NULL,
    session_lock BIGINT,
    role VARCHAR(16) DEFAULT 'standalone' NOT NULL,
    has_published BOOLEAN,
    wants_partitions BOOLEAN NOT NULL,
    version VARCHAR(64) NOT NULL,
    host VARCHAR(255) NOT NULL,
    started_at TIMESTAMP(6) WITH TIME ZONE NOT NULL,
    state VARCHAR(32),
    state_since TIMESTAMP(6) WITH TIME ZONE,
    reason TEXT,
    cause VARCHAR(32),
    PRIMARY KEY (relay_id)
);
CREATE TABLE IF NOT EXISTS pillarbox_stats (
    period_start TIMESTAMP(6) WITH TIME ZONE NOT NULL,
    destination VARCHAR(255) COLLATE "C" NOT NULL,
    waiting BIGINT NOT NULL,
    oldest_ms BIGINT NOT NULL,
    sent BIGINT NOT NULL,
    dead BIGINT NOT NULL,
    PRIMARY KEY (period_start, destination)
);
CREATE TABLE IF NOT EXISTS pillarbox_attempt (
    id BIGINT NOT NULL,
    destination_no SMALLINT NOT NULL,
    attempted_at TIMESTAMP(6) WITH TIME ZONE NOT NULL,
    relay VARCHAR(64) NOT NULL,
    outcome VARCHAR(16) NOT NULL,
    error TEXT NOT NULL,
    PRIMARY KEY (id, destination_no, attempted_at)
);
CREATE TABLE IF NOT EXISTS pillarbox_incident (
    incident_id VARCHAR(64) COLLATE "C" NOT NULL,
    kind VARCHAR(32) COLLATE "C" NOT NULL,
    reported_at TIMESTAMP(6) WITH TIME ZONE NOT NULL,
    reported_by VARCHAR(255) NOT NULL,
    detail TEXT NOT NULL,
    first_id BIGINT NOT NULL,
    last_id BIGINT NOT NULL,
    events BIGINT NOT NULL,
    affected_since TIMESTAMP(6) WITH TIME ZONE,
    PRIMARY KEY (incident_id)
);
CREATE INDEX IF NOT EXISTS pillarbox_incident_kind ON pillarbox_incident (kind, reported_at);
CREATE TABLE IF NOT EXISTS pillarbox_receipt (
    id BIGINT NOT NULL,
    destination_no SMALLINT NOT NULL,
    sent_at TIMESTAMP(6) WITH TIME ZONE NOT NULL,
    relay VARCHAR(64) NOT NULL,
    token BIGINT NOT NULL,
    broker_partition INTEGER,
    broker_offset BIGINT,
    PRIMARY KEY (id, destination_no)
);
CREATE TABLE IF NOT EXISTS pillarbox_repair (
    seq BIGINT GENERATED BY DEFAULT AS IDENTITY,
    id BIGINT NOT NULL,
    destination_no SMALLINT NOT NULL,
    action VARCHAR(16) NOT NULL,
    acted_at TIMESTAMP(6) WITH TIME ZONE NOT NULL,
    acted_by VARCHAR(255) NOT NULL,
    reason TEXT NOT NULL,
    attempts SMALLINT NOT NULL,
    cause VARCHAR(32),
    error TEXT NOT NULL,
    PRIMARY KEY (seq)
);
CREATE INDEX IF NOT EXISTS pillarbox_repair_event ON pillarbox_repair (id, destination_no);
CREATE TABLE IF NOT EXISTS pillarbox_audit (
    action_id VARCHAR(64) COLLATE "C" NOT NULL,
    action VARCHAR(32) COLLATE "C" NOT NULL,
    acted_at TIMESTAMP(6) WITH TIME ZONE NOT NULL,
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
);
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
    retention_seconds DOUBLE PRECISION,
    pruning_error TEXT,
    last_run_at TIMESTAMP(6) WITH TIME ZONE,
    run_interval_seconds DOUBLE PRECISION,
    debezium_connector VARCHAR(63),
    debezium_waited_at TIMESTAMP(6) WITH TIME ZONE,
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
    id BIGINT GENERATED BY DEFAULT AS IDENTITY,
    topic VARCHAR(255) COLLATE "C" NOT NULL,
    partition_no SMALLINT NOT NULL,
    first_offset BIGINT DEFAULT '0' NOT NULL,
    next_offset BIGINT DEFAULT '0' NOT NULL,
    awaits_consumer BOOLEAN DEFAULT true NOT NULL,
    PRIMARY KEY (id),
    CONSTRAINT pillarbox_broker_partition_topic UNIQUE (topic, partition_no)
) WITH (
  fillfactor = 70, vacuum_truncate = off,
  autovacuum_vacuum_threshold = 1000, autovacuum_vacuum_scale_factor = 0,
  autovacuum_analyze_threshold = 1000, autovacuum_analyze_scale_factor = 0
);
CREATE TABLE IF NOT EXISTS pillarbox_broker_message (
    partition_id BIGINT NOT NULL,
    message_offset BIGINT NOT NULL,
    message_key TEXT NOT NULL,
    headers TEXT NOT NULL,
    payload BYTEA NOT NULL,
    published_at TIMESTAMP(6) WITH TIME ZONE NOT NULL,
    PRIMARY KEY (partition_id, message_offset)
);
CREATE TABLE IF NOT EXISTS pillarbox_broker_offset (
    partition_id BIGINT NOT NULL,
    consumer VARCHAR(100) COLLATE "C" NOT NULL,
    next_offset BIGINT NOT NULL,
    owner VARCHAR(64) NOT NULL,
    PRIMARY KEY (partition_id, consumer)
) WITH (
  fillfactor = 70, vacuum_truncate = off,
  autovacuum_vacuum_threshold = 1000, autovacuum_vacuum_scale_factor = 0,
  autovacuum_analyze_threshold = 1000, autovacuum_analyze_scale_factor = 0
);
CREATE TABLE IF NOT EXISTS pillarbox_broker_member (
    consumer VARCHAR(100) COLLATE "C" NOT NULL,
    member_id VARCHAR(64) COLLATE "C" NOT NULL,
    topics TEXT NOT NULL,
    lease_ms INTEGER NOT NULL,
    renewed_at TIMESTAMP(6) WITH TIME ZONE NOT NULL,
    PRIMARY KEY (consumer, member_id)
) WITH (
  fillfactor = 70, vacuum_truncate = off,
  autovacuum_vacuum_threshold = 1000, autovacuum_vacuum_scale_factor = 0,
  autovacuum_analyze_threshold = 1000, autovacuum_analyze_scale_factor = 0
);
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
ALTER TABLE pillarbox_state ADD COLUMN IF NOT EXISTS pruning_archive TEXT;
ALTER TABLE pillarbox_state ADD COLUMN IF NOT EXISTS consumer_delays TEXT;
ALTER TABLE pillarbox_state ADD COLUMN IF NOT EXISTS consumers_checked_at TIMESTAMP(6) WITH TIME ZONE;
INSERT INTO pillarbox_revision (revision) SELECT MAX(revision) + 1 FROM pillarbox_revision WHERE revision = 1;
CREATE TABLE IF NOT EXISTS pillarbox_inbox_revision (
    revision SMALLINT NOT NULL,
    PRIMARY KEY (revision)
);
CREATE TABLE IF NOT EXISTS pillarbox_inbox_event (
    consumer VARCHAR(100) COLLATE "C" NOT NULL,
    event_id VARCHAR(100) COLLATE "C" NOT NULL,
    applied_at TIMESTAMP(6) WITH TIME ZONE,
    PRIMARY KEY (consumer, event_id)
);
CREATE TABLE IF NOT EXISTS pillarbox_inbox_hold (
    key_hash BIGINT NOT NULL,
    consumer VARCHAR(100) COLLATE "C" NOT NULL,
    source VARCHAR(255) NOT NULL,
    due_at TIMESTAMP(6) WITH TIME ZONE,
    scheduled_at TIMESTAMP(6) WITH TIME ZONE NOT NULL,
    claim VARCHAR(32) NOT NULL,
    crashes SMALLINT NOT NULL,
    missing_handler VARCHAR(255),
    is_retry BOOLEAN DEFAULT false NOT NULL,
    is_shared BOOLEAN DEFAULT false NOT NULL,
    since TIMESTAMP(6) WITH TIME ZONE NOT NULL,
    PRIMARY KEY (key_hash, consumer)
);
CREATE INDEX IF NOT EXISTS pillarbox_inbox_hold_due ON pillarbox_inbox_hold (consumer, is_retry, due_at) WHERE due_at IS NOT NULL;
CREATE TABLE IF NOT EXISTS pillarbox_inbox_parked (
    key_hash BIGINT NOT NULL,
    consumer VARCHAR(100) COLLATE "C" NOT NULL,
    key_position BIGINT NOT NULL,
    event_id VARCHAR(100) COLLATE "C" NOT NULL,
    state VARCHAR(16) COLLATE "C" NOT NULL,
    parked_at TIMESTAMP(6) WITH TIME ZONE NOT NULL,
    size INTEGER NOT NULL,
    source VARCHAR(255) NOT NULL,
    origin VARCHAR(255) NOT NULL,
    event_type VARCHAR(255),
    aggregate_type VARCHAR(255),
    aggregate_id VARCHAR(255),
    attempts SMALLINT NOT NULL,
    failed_at TIMESTAMP(6) WITH TIME ZONE,
    cause VARCHAR(32),
    error TEXT NOT NULL,
    traceback TEXT NOT NULL,
    fingerprint BIGINT,
    min_delay INTEGER,
    regular_retry_at TIMESTAMP(6) WITH TIME ZONE,
    conflicting_since TIMESTAMP(6) WITH TIME ZONE,
    succeeded_handlers TEXT,
    message_key TEXT NOT NULL,
    headers TEXT NOT NULL,
    payload BYTEA NOT NULL,
    PRIMARY KEY (key_hash, consumer, key_position),
    CONSTRAINT pillarbox_inbox_parked_event UNIQUE (event_id, consumer)
);
CREATE INDEX IF NOT EXISTS pillarbox_inbox_parked_similar
    ON pillarbox_inbox_parked (fingerprint, consumer, min_delay, failed_at, attempts) WHERE min_delay IS NOT NULL;
CREATE INDEX IF NOT EXISTS pillarbox_inbox_parked_state
    ON pillarbox_inbox_parked (state, consumer, parked_at, size, key_hash) WHERE state <> '';
CREATE TABLE IF NOT EXISTS pillarbox_inbox_repair (
    seq BIGINT GENERATED BY DEFAULT AS IDENTITY,
    consumer VARCHAR(100) NOT NULL,
    event_id VARCHAR(100) COLLATE "C" NOT NULL,
    action VARCHAR(16) NOT NULL,
    acted_at TIMESTAMP(6) WITH TIME ZONE NOT NULL,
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
    event_id VARCHAR(100) COLLATE "C" NOT NULL,
    erased_at TIMESTAMP(6) WITH TIME ZONE NOT NULL,
    PRIMARY KEY (event_id)
);
CREATE INDEX IF NOT EXISTS pillarbox_inbox_erasure_time ON pillarbox_inbox_erasure (erased_at);
CREATE TABLE IF NOT EXISTS pillarbox_inbox_consumer (
    consumer VARCHAR(100) COLLATE "C" NOT NULL,
    instance VARCHAR(100) COLLATE "C" NOT NULL,
    seen_at TIMESTAMP(6) WITH TIME ZONE NOT NULL,
    report TEXT NOT NULL,
    PRIMARY KEY (consumer, instance)
);
CREATE TABLE IF NOT EXISTS pillarbox_inbox_subscription (
    consumer VARCHAR(100) COLLATE "C" NOT NULL,
    source VARCHAR(255) COLLATE "C" NOT NULL,
    log_name VARCHAR(100) COLLATE "C" NOT NULL,
    next_offset BIGINT NOT NULL,
    PRIMARY KEY (consumer, source, log_name)
);
CREATE TABLE IF NOT EXISTS pillarbox_inbox_pruning (
    consumer VARCHAR(100) COLLATE "C" NOT NULL,
    due_at TIMESTAMP(6) WITH TIME ZONE NOT NULL,
    after_event_id VARCHAR(100) NOT NULL,
    succeeded_at TIMESTAMP(6) WITH TIME ZONE,
    problem TEXT NOT NULL,
    PRIMARY KEY (consumer)
);
CREATE TABLE IF NOT EXISTS pillarbox_inbox_event_type (
    consumer VARCHAR(100) COLLATE "C" NOT NULL,
    event_type VARCHAR(255) COLLATE "C" NOT NULL,
    had_handler BOOLEAN NOT NULL,
    missing_since TIMESTAMP(6) WITH TIME ZONE,
    PRIMARY KEY (consumer, event_type)
);
CREATE TABLE IF NOT EXISTS pillarbox_inbox_lease (
    consumer VARCHAR(100) COLLATE "C" NOT NULL,
    queue VARCHAR(600) COLLATE "C" NOT NULL,
    token VARCHAR(32) NOT NULL,
    leased_until TIMESTAMP(6) WITH TIME ZONE NOT NULL,
    lease_ms INTEGER NOT NULL,
    PRIMARY KEY (consumer, queue)
);
CREATE TABLE IF NOT EXISTS pillarbox_inbox_effect (
    effect_id VARCHAR(36) COLLATE "C" NOT NULL,
    consumer VARCHAR(100) NOT NULL,
    event_id VARCHAR(100) COLLATE "C" NOT NULL,
    step VARCHAR(100) NOT NULL,
    state VARCHAR(16) COLLATE "C" NOT NULL,
    attempts INTEGER NOT NULL,
    token VARCHAR(32) NOT NULL,
    started_at TIMESTAMP(6) WITH TIME ZONE NOT NULL,
    finished_at TIMESTAMP(6) WITH TIME ZONE,
    answer TEXT,
    refusal TEXT,
    error TEXT,
    PRIMARY KEY (effect_id)
);
CREATE INDEX IF NOT EXISTS pillarbox_inbox_effect_event ON pillarbox_inbox_effect (event_id);
CREATE INDEX IF NOT EXISTS pillarbox_inbox_effect_state ON pillarbox_inbox_effect (state, started_at);
CREATE TABLE IF NOT EXISTS pillarbox_inbox_audit (
    action_id VARCHAR(64) COLLATE "C" NOT NULL,
    action VARCHAR(32) COLLATE "C" NOT NULL,
    acted_at TIMESTAMP(6) WITH TIME ZONE NOT NULL,
    acted_by VARCHAR(255) NOT NULL,
    subject VARCHAR(255) NOT NULL,
    reason TEXT NOT NULL,
    affected BIGINT DEFAULT '0' NOT NULL,
    forced BOOLEAN DEFAULT false NOT NULL,
    effect_id VARCHAR(36) COLLATE "C",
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
);
CREATE INDEX IF NOT EXISTS pillarbox_inbox_audit_action ON pillarbox_inbox_audit (action, acted_at);
CREATE INDEX IF NOT EXISTS pillarbox_inbox_audit_effect ON pillarbox_inbox_audit (effect_id);
CREATE INDEX IF NOT EXISTS pillarbox_inbox_audit_time ON pillarbox_inbox_audit (acted_at);
INSERT INTO pillarbox_inbox_revision (revision) VALUES (1);
ALTER TABLE pillarbox_inbox_event_type ADD COLUMN IF NOT EXISTS handlers TEXT;
ALTER TABLE pillarbox_inbox_effect ADD COLUMN IF NOT EXISTS aggregate_hash VARCHAR(64);
INSERT INTO pillarbox_inbox_revision (revision) SELECT MAX(revision) + 1 FROM pillarbox_inbox_revision WHERE revision = 1;
COMMIT;
CREATE TABLE reserved (n INTEGER);
BEGIN;
DELETE FROM pillarbox_attempt;
INSERT INTO pillarbox_attempt VALUES
(9, 0, '2027-01-08 14:58:05.301271+00:00', 'vm-19440-15dea3167c', 'rejected', 'the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.');
DELETE FROM pillarbox_broker_message;
INSERT INTO pillarbox_broker_message VALUES
(4, 0, '"0"', '{"id":"01a2f5ce-8d88-739a-8d4f-ff11f019b9a5","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-08T14:58:04.296835Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', '\x7b226e223a307d', '2027-01-08 14:58:05.300006+00:00'),
(4, 1, '"0"', '{"id":"01a2f5ce-8d98-7014-9496-9270d1edaaf2","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-08T14:58:04.312625Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', '\x7b226e223a337d', '2027-01-08 14:58:05.300006+00:00'),
(4, 2, '"0"', '{"id":"01a2f5ce-8d9c-70a5-a3c6-891e740b565e","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-08T14:58:04.316672Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', '\x7b226e223a367d', '2027-01-08 14:58:05.300006+00:00'),
(15, 0, '"1"', '{"id":"01a2f5ce-8d95-7145-b89e-ad87e71e019d","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-08T14:58:04.309503Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', '\x7b226e223a317d', '2027-01-08 14:58:05.300006+00:00'),
(15, 1, '"2"', '{"id":"01a2f5ce-8d97-7024-ab42-f1c8a30283d2","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-08T14:58:04.311229Z","contentType":"application/json","aggregateType":"order","aggregateId":"2"}', '\x7b226e223a327d', '2027-01-08 14:58:05.300006+00:00'),
(15, 2, '"1"', '{"id":"01a2f5ce-8d99-77ab-8932-327ec65e0268","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-08T14:58:04.313931Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', '\x7b226e223a347d', '2027-01-08 14:58:05.300006+00:00'),
(15, 3, '"2"', '{"id":"01a2f5ce-8d9b-7719-9a92-62d89f86d6d2","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-08T14:58:04.315348Z","contentType":"application/json","aggregateType":"order","aggregateId":"2"}', '\x7b226e223a357d', '2027-01-08 14:58:05.300006+00:00'),
(15, 4, '"1"', '{"id":"01a2f5ce-8d9d-72bd-a307-ca848b598ce6","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-08T14:58:04.317853Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', '\x7b226e223a377d', '2027-01-08 14:58:05.300006+00:00');
DELETE FROM pillarbox_broker_offset;
INSERT INTO pillarbox_broker_offset VALUES
(1, 'billing', 0, '92889d78c082cc90b0304437'),
(2, 'billing', 0, '92889d78c082cc90b0304437'),
(3, 'billing', 0, '92889d78c082cc90b0304437'),
(5, 'billing', 0, '92889d78c082cc90b0304437'),
(6, 'billing', 0, '92889d78c082cc90b0304437'),
(7, 'billing', 0, '92889d78c082cc90b0304437'),
(8, 'billing', 0, '92889d78c082cc90b0304437'),
(9, 'billing', 0, '92889d78c082cc90b0304437'),
(10, 'billing', 0, '92889d78c082cc90b0304437'),
(11, 'billing', 0, '92889d78c082cc90b0304437'),
(12, 'billing', 0, '92889d78c082cc90b0304437'),
(13, 'billing', 0, '92889d78c082cc90b0304437'),
(14, 'billing', 0, '92889d78c082cc90b0304437'),
(16, 'billing', 0, '92889d78c082cc90b0304437'),
(1, 'stock', 0, '0b0104f992dca16bdec3c5b8'),
(2, 'stock', 0, '0b0104f992dca16bdec3c5b8'),
(3, 'stock', 0, '0b0104f992dca16bdec3c5b8'),
(5, 'stock', 0, '0b0104f992dca16bdec3c5b8'),
(6, 'stock', 0, '0b0104f992dca16bdec3c5b8'),
(7, 'stock', 0, '0b0104f992dca16bdec3c5b8'),
(8, 'stock', 0, '0b0104f992dca16bdec3c5b8'),
(9, 'stock', 0, '0b0104f992dca16bdec3c5b8'),
(10, 'stock', 0, '0b0104f992dca16bdec3c5b8'),
(11, 'stock', 0, '0b0104f992dca16bdec3c5b8'),
(12, 'stock', 0, '0b0104f992dca16bdec3c5b8'),
(13, 'stock', 0, '0b0104f992dca16bdec3c5b8'),
(14, 'stock', 0, '0b0104f992dca16bdec3c5b8'),
(16, 'stock', 0, '0b0104f992dca16bdec3c5b8'),
(4, 'stock', 3, '0b0104f992dca16bdec3c5b8'),
(15, 'stock', 5, '0b0104f992dca16bdec3c5b8'),
(4, 'billing', 3, '92889d78c082cc90b0304437'),
(15, 'billing', 5, '92889d78c082cc90b0304437');
DELETE FROM pillarbox_broker_partition;
INSERT INTO pillarbox_broker_partition VALUES
(1, 'orders', 0, 0, 0, false),
(2, 'orders', 1, 0, 0, false),
(3, 'orders', 2, 0, 0, false),
(5, 'orders', 4, 0, 0, false),
(6, 'orders', 5, 0, 0, false),
(7, 'orders', 6, 0, 0, false),
(8, 'orders', 7, 0, 0, false),
(9, 'orders', 8, 0, 0, false),
(10, 'orders', 9, 0, 0, false),
(11, 'orders', 10, 0, 0, false),
(12, 'orders', 11, 0, 0, false),
(13, 'orders', 12, 0, 0, false),
(14, 'orders', 13, 0, 0, false),
(16, 'orders', 15, 0, 0, false),
(4, 'orders', 3, 0, 3, false),
(15, 'orders', 14, 0, 5, false);
SELECT setval(pg_get_serial_sequence('pillarbox_broker_partition', 'id'), MAX(id)) FROM pillarbox_broker_partition;
DELETE FROM pillarbox_event;
INSERT INTO pillarbox_event VALUES
(1, '01a2f5ce-8d88-739a-8d4f-ff11f019b9a5', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a307d', '2027-01-08 14:58:04.296835+00:00', '2027-01-08 14:58:04.308307+00:00'),
(2, '01a2f5ce-8d95-7145-b89e-ad87e71e019d', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a317d', '2027-01-08 14:58:04.309503+00:00', '2027-01-08 14:58:04.310602+00:00'),
(3, '01a2f5ce-8d97-7024-ab42-f1c8a30283d2', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a327d', '2027-01-08 14:58:04.311229+00:00', '2027-01-08 14:58:04.312129+00:00'),
(4, '01a2f5ce-8d98-7014-9496-9270d1edaaf2', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a337d', '2027-01-08 14:58:04.312625+00:00', '2027-01-08 14:58:04.313442+00:00'),
(5, '01a2f5ce-8d99-77ab-8932-327ec65e0268', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a347d', '2027-01-08 14:58:04.313931+00:00', '2027-01-08 14:58:04.314756+00:00'),
(6, '01a2f5ce-8d9b-7719-9a92-62d89f86d6d2', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a357d', '2027-01-08 14:58:04.315348+00:00', '2027-01-08 14:58:04.316210+00:00'),
(7, '01a2f5ce-8d9c-70a5-a3c6-891e740b565e', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a367d', '2027-01-08 14:58:04.316672+00:00', '2027-01-08 14:58:04.317359+00:00'),
(8, '01a2f5ce-8d9d-72bd-a307-ca848b598ce6', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a377d', '2027-01-08 14:58:04.317853+00:00', '2027-01-08 14:58:04.318578+00:00'),
(9, '01a2f5ce-8d9f-7456-87dd-803984748b87', 'order.placed', 1, 'order', '10', '10', 'orders', NULL, NULL, '{', 'application/json', '\x7b226e223a31307d', '2027-01-08 14:58:04.319055+00:00', '2027-01-08 14:58:04.319683+00:00'),
(10, '01a2f5ce-8da0-7313-92ce-e4363f4cd2cf', 'order.placed', 1, 'order', '10', '10', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a31317d', '2027-01-08 14:58:04.320877+00:00', '2027-01-08 14:58:04.321546+00:00'),
(11, '01a2f5ce-99b6-7521-9745-d056ca36c0be', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a387d', '2027-01-08 14:58:07.414718+00:00', '2027-01-08 14:58:07.416161+00:00'),
(12, '01a2f5ce-99b8-701a-86b5-fa10982e78a0', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a397d', '2027-01-08 14:58:07.416843+00:00', '2027-01-08 14:58:07.417464+00:00'),
(13, '01a2f5ce-99b9-7613-820b-27363a914f77', 'order.placed', 1, 'order', '12', '12', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a31327d', '2027-01-08 14:58:07.417896+00:00', '2027-01-08 14:58:07.419167+00:00'),
(14, '01a2f5ce-99c2-7025-8a94-45552443b4ab', 'shop.bill', 1, NULL, NULL, NULL, 'celery:shop/celery', NULL, NULL, '{"celeryOptions":"{\"correlation_id\":\"bill-1\",\"reply_to\":\"17b6c8d0-26cf-37a0-ba9f-e02dfc7d794b\",\"priority\":5,\"headers\":{\"lang\":\"py\",\"task\":\"shop.bill\",\"id\":\"bill-1\",\"shadow\":null,\"eta\":null,\"expires\":null,\"group\":null,\"group_index\":null,\"retries\":0,\"timelimit\":[null,null],\"root_id\":\"bill-1\",\"parent_id\":null,\"argsrepr\":\"(''the \\\"first\\\" 订单'',)\",\"kwargsrepr\":\"{}\",\"origin\":\"gen19436@vm\",\"ignore_result\":null,\"replaced_task_nesting\":0,\"stamped_headers\":null,\"stamps\":{}},\"content_encoding\":\"utf-8\"}","correlation_id":"bill-1"}', 'application/json', '\x5b5b22746865205c2266697273745c22205c75386261325c7535333535225d2c207b7d2c207b2263616c6c6261636b73223a206e756c6c2c20226572726261636b73223a206e756c6c2c2022636861696e223a206e756c6c2c202263686f7264223a206e756c6c7d5d', '2027-01-08 14:58:07.442550+00:00', '2027-01-08 14:58:07.447642+00:00'),
(15, '01a2f5ce-99d8-7382-8759-7d7863ff6ccb', 'shop.mail', 1, NULL, NULL, NULL, 'celery:shop/mail', 'mail', NULL, '{"celeryOptions":"{\"correlation_id\":\"mail-2\",\"reply_to\":\"17b6c8d0-26cf-37a0-ba9f-e02dfc7d794b\",\"headers\":{\"lang\":\"py\",\"task\":\"shop.mail\",\"id\":\"mail-2\",\"shadow\":null,\"eta\":null,\"expires\":null,\"group\":null,\"group_index\":null,\"retries\":0,\"timelimit\":[null,null],\"root_id\":\"mail-2\",\"parent_id\":null,\"argsrepr\":\"(2,)\",\"kwargsrepr\":\"{}\",\"origin\":\"gen19436@vm\",\"ignore_result\":null,\"replaced_task_nesting\":0,\"stamped_headers\":null,\"stamps\":{}},\"content_encoding\":\"utf-8\"}","correlation_id":"mail-2","celeryExchange":"news","celeryQueue":"mail"}', 'application/json', '\x5b5b325d2c207b7d2c207b2263616c6c6261636b73223a206e756c6c2c20226572726261636b73223a206e756c6c2c2022636861696e223a206e756c6c2c202263686f7264223a206e756c6c7d5d', '2027-01-08 14:58:07.448635+00:00', '2027-01-08 14:58:07.449861+00:00'),
(16, '673646e4-67d7-4ccd-a155-046a03ea0916', 'ship', 1, NULL, NULL, NULL, 'dramatiq:default/shipping', NULL, NULL, NULL, 'application/json', '\x7b2271756575655f6e616d65223a227368697070696e67222c226163746f725f6e616d65223a2273686970222c2261726773223a5b335d2c226b7761726773223a7b7d2c226f7074696f6e73223a7b7d2c226d6573736167655f6964223a2236373336343665342d363764372d346363642d613135352d303436613033656130393136222c226d6573736167655f74696d657374616d70223a313739393432303238373435307d', '2027-01-08 14:58:07.450244+00:00', '2027-01-08 14:58:07.453866+00:00');
SELECT setval(pg_get_serial_sequence('pillarbox_event', 'id'), MAX(id)) FROM pillarbox_event;
DELETE FROM pillarbox_hold;
INSERT INTO pillarbox_hold VALUES
(10, 334477765055357002, 126497359735365774, 'dead', 9, NULL, '2027-01-08 14:58:05.305509+00:00', 'orders', 'permanent: the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.', NULL);
DELETE FROM pillarbox_inbox_consumer;
INSERT INTO pillarbox_inbox_consumer VALUES
('stock', 'vm-19440-6c778d', '2027-01-08 14:58:07.169761+00:00', '{"broker":"database","sources":["orders"],"unused_sources":[],"event_types":["order.placed"],"all_atomic":true,"any_atomic":true,"may_drop":false,"borrows_without_transaction":false,"uptime":2.048929874999999,"ready_seconds":0.0,"stopped":true,"interval":null,"paused":false,"confirmed_pause":"","problem":"","problem_seconds":0.04751435000002857,"rate":2.9283579068317325,"retried":1,"duplicates":0,"buffered":0,"lag":0.0,"handling":"","handling_source":"","handling_seconds":0.0,"time_limited":null,"handler_timeout":null,"workers":null,"free_workers":0,"max_parked":100000,"max_parked_bytes":1073741824,"since_applied":1.047024491000002,"history":[[7,6,1]],"queues":{},"competing":false,"dropped_types":{},"ignored":[]}'),
('billing', 'vm-19440-4df523', '2027-01-08 14:58:07.210387+00:00', '{"broker":"database","sources":["orders"],"unused_sources":[],"event_types":["order.placed"],"all_atomic":false,"any_atomic":false,"may_drop":false,"borrows_without_transaction":false,"uptime":2.0879664419999244,"ready_seconds":0.0,"stopped":true,"interval":null,"paused":false,"confirmed_pause":"","problem":"","problem_seconds":0.03957183099998929,"rate":2.873609402578807,"retried":0,"duplicates":0,"buffered":0,"lag":0.0,"handling":"","handling_source":"","handling_seconds":0.0,"time_limited":null,"handler_timeout":null,"workers":null,"free_workers":0,"max_parked":100000,"max_parked_bytes":1073741824,"since_applied":1.0865963219999912,"history":[[7,6,1]],"queues":{},"competing":false,"dropped_types":{},"ignored":[]}');
DELETE FROM pillarbox_inbox_effect;
INSERT INTO pillarbox_inbox_effect VALUES
('702351c2-b9d1-5790-811d-bf622d8464f5', 'billing', '01a2f5ce-8d88-739a-8d4f-ff11f019b9a5', 'charge', 'done', 1, '289af8b024eb5a96ac8c731755899cd9', '2027-01-08 14:58:05.356324+00:00', '2027-01-08 14:58:05.360697+00:00', '{"charge":0}', NULL, NULL, '3e429e19995b5a2746ebcc7e37ae349daff6d5387b41d4a9e99c13790c05595c'),
('c9fe9b39-5bec-5026-a737-3814b1c7b9d2', 'billing', '01a2f5ce-8d97-7024-ab42-f1c8a30283d2', 'charge', 'done', 1, 'abc4bbbc54a191515437f075f8b4a72f', '2027-01-08 14:58:05.358562+00:00', '2027-01-08 14:58:05.362473+00:00', '{"charge":2}', NULL, NULL, 'ed53231f29199a97152464e58651cfe50d92db1f1e764c8ad9f87b401826b613'),
('e02a17b9-1e4c-57da-b027-ac4d5bc65d38', 'billing', '01a2f5ce-8d95-7145-b89e-ad87e71e019d', 'charge', 'done', 1, 'c0588817e02093583ad37ba6dff61833', '2027-01-08 14:58:05.358121+00:00', '2027-01-08 14:58:05.362886+00:00', '{"charge":1}', NULL, NULL, 'b15b3294f43f51be292018891d12b760426860e3346d5c531c20605b30167b3a'),
('3a72bb19-0733-59e7-ba15-9b2468cf8783', 'billing', '01a2f5ce-8d98-7014-9496-9270d1edaaf2', 'charge', 'done', 1, '142466397e5294be303d2539a9c9d690', '2027-01-08 14:58:05.370047+00:00', '2027-01-08 14:58:05.374244+00:00', '{"charge":3}', NULL, NULL, '3e429e19995b5a2746ebcc7e37ae349daff6d5387b41d4a9e99c13790c05595c'),
('c375c920-f694-5bad-93b8-79f244c73058', 'billing', '01a2f5ce-8d9b-7719-9a92-62d89f86d6d2', 'charge', 'done', 1, 'f69265eebb3be9af377e4a193f937195', '2027-01-08 14:58:05.371699+00:00', '2027-01-08 14:58:05.374364+00:00', '{"charge":5}', NULL, NULL, 'ed53231f29199a97152464e58651cfe50d92db1f1e764c8ad9f87b401826b613'),
('27b36ed7-e1e2-5143-bb19-fea0de74c848', 'billing', '01a2f5ce-8d99-77ab-8932-327ec65e0268', 'charge', 'done', 1, 'b01ec13d34b10cefb0b0e66c6846e96d', '2027-01-08 14:58:05.370841+00:00', '2027-01-08 14:58:05.375209+00:00', '{"charge":4}', NULL, NULL, 'b15b3294f43f51be292018891d12b760426860e3346d5c531c20605b30167b3a'),
('25b28045-cb9b-5017-b6c1-c55e63bcb70e', 'billing', '01a2f5ce-8d9d-72bd-a307-ca848b598ce6', 'charge', 'done', 1, '6bec2eaa5c8ecd05a23316d5e8b800a3', '2027-01-08 14:58:05.391636+00:00', '2027-01-08 14:58:05.393115+00:00', '{"charge":7}', NULL, NULL, 'b15b3294f43f51be292018891d12b760426860e3346d5c531c20605b30167b3a');
DELETE FROM pillarbox_inbox_event;
INSERT INTO pillarbox_inbox_event VALUES
('stock', '01a2f5ce-8d88-739a-8d4f-ff11f019b9a5', '2027-01-08 14:58:05.311629+00:00'),
('stock', '01a2f5ce-8d95-7145-b89e-ad87e71e019d', '2027-01-08 14:58:05.336353+00:00'),
('stock', '01a2f5ce-8d97-7024-ab42-f1c8a30283d2', '2027-01-08 14:58:05.340298+00:00'),
('stock', '01a2f5ce-8d99-77ab-8932-327ec65e0268', '2027-01-08 14:58:05.340330+00:00'),
('stock', '01a2f5ce-8d9b-7719-9a92-62d89f86d6d2', '2027-01-08 14:58:05.346348+00:00'),
('stock', '01a2f5ce-8d9d-72bd-a307-ca848b598ce6', '2027-01-08 14:58:05.347324+00:00'),
('billing', '01a2f5ce-8d88-739a-8d4f-ff11f019b9a5', '2027-01-08 14:58:05.365205+00:00'),
('billing', '01a2f5ce-8d95-7145-b89e-ad87e71e019d', '2027-01-08 14:58:05.366719+00:00'),
('billing', '01a2f5ce-8d97-7024-ab42-f1c8a30283d2', '2027-01-08 14:58:05.366740+00:00'),
('billing', '01a2f5ce-8d99-77ab-8932-327ec65e0268', '2027-01-08 14:58:05.388194+00:00'),
('billing', '01a2f5ce-8d9b-7719-9a92-62d89f86d6d2', '2027-01-08 14:58:05.388210+00:00'),
('billing', '01a2f5ce-8d9d-72bd-a307-ca848b598ce6', '2027-01-08 14:58:05.395069+00:00');
DELETE FROM pillarbox_inbox_event_type;
INSERT INTO pillarbox_inbox_event_type VALUES
('billing', 'order.placed', true, NULL, '{"orders":{"store.pay":null}}'),
('stock', 'order.placed', true, NULL, '{"orders":{"store.reserve":null}}');
DELETE FROM pillarbox_inbox_hold;
INSERT INTO pillarbox_inbox_hold VALUES
(388781298511857742, 'stock', 'orders', '2027-01-08 14:58:06.813049+00:00', '2027-01-08 14:58:05.344753+00:00', '', 0, NULL, true, false, '2027-01-08 14:58:05.344753+00:00'),
(388781298511857742, 'billing', 'orders', NULL, '2027-01-08 14:58:05.378510+00:00', '', 0, NULL, false, false, '2027-01-08 14:58:05.378510+00:00');
DELETE FROM pillarbox_inbox_parked;
INSERT INTO pillarbox_inbox_parked VALUES
(388781298511857742, 'stock', 1, '01a2f5ce-8d98-7014-9496-9270d1edaaf2', 'RETRY', '2027-01-08 14:58:05.348209+00:00', 217, 'orders', '3/1', 'order.placed', 'order', '0', 1, '2027-01-08 14:58:05.348209+00:00', NULL, 'KeyError: ''total''', 'Traceback (most recent call last):
  File "/srv/shop/store.py", line 42, in reserve
    fail_for_order_3(event)
  File "/srv/shop/store.py", line 36, in fail_for_order_3
    raise KeyError("total")
KeyError: ''total''', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2f5ce-8d98-7014-9496-9270d1edaaf2","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-08T14:58:04.312625Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', '\x7b226e223a337d'),
(388781298511857742, 'stock', 2, '01a2f5ce-8d9c-70a5-a3c6-891e740b565e', 'HELD', '2027-01-08 14:58:05.348383+00:00', 217, 'orders', '3/2', 'order.placed', 'order', '0', 0, NULL, NULL, '', '', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2f5ce-8d9c-70a5-a3c6-891e740b565e","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-08T14:58:04.316672Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', '\x7b226e223a367d'),
(388781298511857742, 'billing', 1, '01a2f5ce-8d98-7014-9496-9270d1edaaf2', 'DEAD', '2027-01-08 14:58:05.383487+00:00', 217, 'orders', '3/1', 'order.placed', 'order', '0', 1, '2027-01-08 14:58:05.383487+00:00', NULL, 'KeyError: ''total''', 'Traceback (most recent call last):
  File "/srv/shop/store.py", line 48, in pay
    fail_for_order_3(event)
  File "/srv/shop/store.py", line 36, in fail_for_order_3
    raise KeyError("total")
KeyError: ''total''', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2f5ce-8d98-7014-9496-9270d1edaaf2","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-08T14:58:04.312625Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', '\x7b226e223a337d'),
(388781298511857742, 'billing', 2, '01a2f5ce-8d9c-70a5-a3c6-891e740b565e', 'HELD', '2027-01-08 14:58:05.383513+00:00', 217, 'orders', '3/2', 'order.placed', 'order', '0', 0, NULL, NULL, '', '', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2f5ce-8d9c-70a5-a3c6-891e740b565e","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-08T14:58:04.316672Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', '\x7b226e223a367d');
DELETE FROM pillarbox_inbox_pruning;
INSERT INTO pillarbox_inbox_pruning VALUES
('stock', '2027-01-08 14:58:07.091518+00:00', '', '2027-01-08 14:58:07.092037+00:00', ''),
('billing', '2027-01-08 14:58:07.107947+00:00', '', '2027-01-08 14:58:07.108455+00:00', '');
DELETE FROM pillarbox_inbox_revision;
INSERT INTO pillarbox_inbox_revision VALUES
(1),
(2);
DELETE FROM pillarbox_meta;
INSERT INTO pillarbox_meta VALUES
(1, 1, 16, 'sha256-60', 'polling');
DELETE FROM pillarbox_parked;
INSERT INTO pillarbox_parked VALUES
(10, 334477765055357002, 9, 0, 'DEAD', NULL, 1, 'rejected', 'permanent: the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.', '2027-01-08 14:58:05.309321+00:00', 0, 126497359735365774),
(10, 334477765055357002, 10, 0, 'HELD', NULL, 0, NULL, 'held: waiting for event row 9, which has the same key', '2027-01-08 14:58:05.309430+00:00', 0, 126497359735365774),
(1, 483324709114861553, 13, 0, 'SCHEDULED', '2100-01-01 00:00:00+00:00', 0, NULL, '', '2027-01-08 14:58:07.419203+00:00', 0, 126497359735365774);
DELETE FROM pillarbox_partition;
INSERT INTO pillarbox_partition VALUES
(4, '', 2, 2681426011212244095, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(5, '', 2, 2673981379058900764, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(6, '', 2, 4288889387255196822, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(7, '', 2, 2635529173198492586, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(8, '', 2, 3631039859757784015, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(9, '', 2, 3677315503937785125, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(10, '', 2, 2681409032821149119, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(11, '', 2, 3534325285942996491, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(12, '', 2, 4012795720896468697, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(13, '', 2, 3111355418895949514, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(14, '', 2, 2332714482843497664, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(15, '', 2, 2057668501516965011, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(0, '', 2, 1106698065615004391, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(1, '', 2, 3810000825400360072, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(2, '', 2, 977333103544611935, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(3, '', 2, 337122171723962662, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0);
DELETE FROM pillarbox_ready;
INSERT INTO pillarbox_ready VALUES
(14, 11, 0, 956792697637953902, 0, 0),
(3, 12, 0, 432009897232336627, 0, 0),
(12, 14, 0, 404969944255796332, 0, 0),
(4, 15, 0, 1016143521233044132, 0, 0),
(12, 16, 0, 906640748735038060, 0, 0);
DELETE FROM pillarbox_receipt;
INSERT INTO pillarbox_receipt VALUES
(1, 0, '2027-01-08 14:58:05.311334+00:00', 'vm-19440-15dea3167c', 1, 3, 0),
(4, 0, '2027-01-08 14:58:05.311439+00:00', 'vm-19440-15dea3167c', 1, 3, 1),
(7, 0, '2027-01-08 14:58:05.311444+00:00', 'vm-19440-15dea3167c', 1, 3, 2),
(2, 0, '2027-01-08 14:58:05.311446+00:00', 'vm-19440-15dea3167c', 1, 14, 0),
(3, 0, '2027-01-08 14:58:05.311447+00:00', 'vm-19440-15dea3167c', 1, 14, 1),
(5, 0, '2027-01-08 14:58:05.311449+00:00', 'vm-19440-15dea3167c', 1, 14, 2),
(6, 0, '2027-01-08 14:58:05.311450+00:00', 'vm-19440-15dea3167c', 1, 14, 3),
(8, 0, '2027-01-08 14:58:05.311452+00:00', 'vm-19440-15dea3167c', 1, 14, 4);
DELETE FROM pillarbox_revision;
INSERT INTO pillarbox_revision VALUES
(1),
(2);
DELETE FROM pillarbox_state;
INSERT INTO pillarbox_state VALUES
(1, 'database', '[]', 'the outbox''s database', '', '', '[]', NULL, NULL, NULL, NULL, 604800.0, '', NULL, NULL, NULL, NULL, NULL, NULL, NULL);
DELETE FROM pillarbox_stats;
INSERT INTO pillarbox_stats VALUES
('2027-01-08 14:58:00+00:00', 'orders', 0, 0, 8, 1);
DELETE FROM reserved;
INSERT INTO reserved VALUES
(0),
(1),
(4),
(2),
(5),
(7);
COMMIT;
