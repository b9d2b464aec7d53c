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
COMMIT;
CREATE TABLE reserved (n INTEGER);
BEGIN;
DELETE FROM pillarbox_attempt;
INSERT INTO pillarbox_attempt VALUES
(9, 0, '2027-01-05 04:59:39.027481+00:00', 'vm-15299-c133e0088c', 'rejected', 'the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.');
DELETE FROM pillarbox_broker_message;
INSERT INTO pillarbox_broker_message VALUES
(4, 0, '"0"', '{"id":"01a2e437-9738-7223-8172-5b32477788cf","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:38.168934Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', '\x7b226e223a307d', '2027-01-05 04:59:39.025227+00:00'),
(4, 1, '"0"', '{"id":"01a2e437-9744-71e3-ac3a-a5cf2fd91f64","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:38.180051Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', '\x7b226e223a337d', '2027-01-05 04:59:39.025227+00:00'),
(4, 2, '"0"', '{"id":"01a2e437-9746-7433-a09f-3a4b9d56594b","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:38.182222Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', '\x7b226e223a367d', '2027-01-05 04:59:39.025227+00:00'),
(15, 0, '"1"', '{"id":"01a2e437-9742-766e-b2e3-fb8b53b58185","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:38.178228Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', '\x7b226e223a317d', '2027-01-05 04:59:39.025227+00:00'),
(15, 1, '"2"', '{"id":"01a2e437-9743-741f-b0b7-338c8877b9b3","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:38.179205Z","contentType":"application/json","aggregateType":"order","aggregateId":"2"}', '\x7b226e223a327d', '2027-01-05 04:59:39.025227+00:00'),
(15, 2, '"1"', '{"id":"01a2e437-9744-71e3-ac3a-a5cf2fd91ff4","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:38.180763Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', '\x7b226e223a347d', '2027-01-05 04:59:39.025227+00:00'),
(15, 3, '"2"', '{"id":"01a2e437-9745-76cc-b02a-ed274b47c057","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:38.181480Z","contentType":"application/json","aggregateType":"order","aggregateId":"2"}', '\x7b226e223a357d', '2027-01-05 04:59:39.025227+00:00'),
(15, 4, '"1"', '{"id":"01a2e437-9746-7433-a09f-3a4b9d565999","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:38.182833Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', '\x7b226e223a377d', '2027-01-05 04:59:39.025227+00:00');
DELETE FROM pillarbox_broker_offset;
INSERT INTO pillarbox_broker_offset VALUES
(1, 'stock', 0, '2e170dc1da3ce143d8cc9e2a'),
(2, 'stock', 0, '2e170dc1da3ce143d8cc9e2a'),
(3, 'stock', 0, '2e170dc1da3ce143d8cc9e2a'),
(5, 'stock', 0, '2e170dc1da3ce143d8cc9e2a'),
(6, 'stock', 0, '2e170dc1da3ce143d8cc9e2a'),
(7, 'stock', 0, '2e170dc1da3ce143d8cc9e2a'),
(8, 'stock', 0, '2e170dc1da3ce143d8cc9e2a'),
(9, 'stock', 0, '2e170dc1da3ce143d8cc9e2a'),
(10, 'stock', 0, '2e170dc1da3ce143d8cc9e2a'),
(11, 'stock', 0, '2e170dc1da3ce143d8cc9e2a'),
(12, 'stock', 0, '2e170dc1da3ce143d8cc9e2a'),
(13, 'stock', 0, '2e170dc1da3ce143d8cc9e2a'),
(14, 'stock', 0, '2e170dc1da3ce143d8cc9e2a'),
(16, 'stock', 0, '2e170dc1da3ce143d8cc9e2a'),
(1, 'billing', 0, '85ba181536974dcd26e8d9bb'),
(2, 'billing', 0, '85ba181536974dcd26e8d9bb'),
(3, 'billing', 0, '85ba181536974dcd26e8d9bb'),
(5, 'billing', 0, '85ba181536974dcd26e8d9bb'),
(6, 'billing', 0, '85ba181536974dcd26e8d9bb'),
(7, 'billing', 0, '85ba181536974dcd26e8d9bb'),
(8, 'billing', 0, '85ba181536974dcd26e8d9bb'),
(9, 'billing', 0, '85ba181536974dcd26e8d9bb'),
(10, 'billing', 0, '85ba181536974dcd26e8d9bb'),
(11, 'billing', 0, '85ba181536974dcd26e8d9bb'),
(12, 'billing', 0, '85ba181536974dcd26e8d9bb'),
(13, 'billing', 0, '85ba181536974dcd26e8d9bb'),
(14, 'billing', 0, '85ba181536974dcd26e8d9bb'),
(16, 'billing', 0, '85ba181536974dcd26e8d9bb'),
(4, 'stock', 3, '2e170dc1da3ce143d8cc9e2a'),
(15, 'stock', 5, '2e170dc1da3ce143d8cc9e2a'),
(4, 'billing', 3, '85ba181536974dcd26e8d9bb'),
(15, 'billing', 5, '85ba181536974dcd26e8d9bb');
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
(1, '01a2e437-9738-7223-8172-5b32477788cf', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a307d', '2027-01-05 04:59:38.168934+00:00', '2027-01-05 04:59:38.177309+00:00'),
(2, '01a2e437-9742-766e-b2e3-fb8b53b58185', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a317d', '2027-01-05 04:59:38.178228+00:00', '2027-01-05 04:59:38.178821+00:00'),
(3, '01a2e437-9743-741f-b0b7-338c8877b9b3', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a327d', '2027-01-05 04:59:38.179205+00:00', '2027-01-05 04:59:38.179720+00:00'),
(4, '01a2e437-9744-71e3-ac3a-a5cf2fd91f64', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a337d', '2027-01-05 04:59:38.180051+00:00', '2027-01-05 04:59:38.180445+00:00'),
(5, '01a2e437-9744-71e3-ac3a-a5cf2fd91ff4', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a347d', '2027-01-05 04:59:38.180763+00:00', '2027-01-05 04:59:38.181176+00:00'),
(6, '01a2e437-9745-76cc-b02a-ed274b47c057', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a357d', '2027-01-05 04:59:38.181480+00:00', '2027-01-05 04:59:38.181933+00:00'),
(7, '01a2e437-9746-7433-a09f-3a4b9d56594b', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a367d', '2027-01-05 04:59:38.182222+00:00', '2027-01-05 04:59:38.182529+00:00'),
(8, '01a2e437-9746-7433-a09f-3a4b9d565999', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a377d', '2027-01-05 04:59:38.182833+00:00', '2027-01-05 04:59:38.183197+00:00'),
(9, '01a2e437-9747-723e-8619-af5a5ccf08d9', 'order.placed', 1, 'order', '10', '10', 'orders', NULL, NULL, '{', 'application/json', '\x7b226e223a31307d', '2027-01-05 04:59:38.183534+00:00', '2027-01-05 04:59:38.183838+00:00'),
(10, '01a2e437-9748-712f-b361-a2d105cbff24', 'order.placed', 1, 'order', '10', '10', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a31317d', '2027-01-05 04:59:38.184686+00:00', '2027-01-05 04:59:38.184993+00:00'),
(11, '01a2e437-a390-7271-83f6-aceaa3cc48d0', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a387d', '2027-01-05 04:59:41.328373+00:00', '2027-01-05 04:59:41.329437+00:00'),
(12, '01a2e437-a392-7725-b0b0-27e3553be67c', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a397d', '2027-01-05 04:59:41.330263+00:00', '2027-01-05 04:59:41.330784+00:00'),
(13, '01a2e437-a393-7623-81a7-b82e5abf884b', 'order.placed', 1, 'order', '12', '12', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a31327d', '2027-01-05 04:59:41.331425+00:00', '2027-01-05 04:59:41.332783+00:00'),
(14, '01a2e437-a39b-7040-97b3-3385ec0839ca', 'shop.bill', 1, NULL, NULL, NULL, 'celery:shop/celery', NULL, NULL, '{"celeryOptions":"{\"correlation_id\":\"bill-1\",\"reply_to\":\"41fa0bd1-5e9a-307f-97d7-a87751fb771c\",\"priority\":5,\"headers\":{\"lang\":\"py\",\"task\":\"shop.bill\",\"id\":\"bill-1\",\"shadow\":null,\"eta\":null,\"expires\":null,\"group\":null,\"group_index\":null,\"retries\":0,\"timelimit\":[null,null],\"root_id\":\"bill-1\",\"parent_id\":null,\"argsrepr\":\"(''the \\\"first\\\" 订单'',)\",\"kwargsrepr\":\"{}\",\"origin\":\"gen15217@vm\",\"ignore_result\":null,\"replaced_task_nesting\":0,\"stamped_headers\":null,\"stamps\":{}},\"content_encoding\":\"utf-8\"}","correlation_id":"bill-1"}', 'application/json', '\x5b5b22746865205c2266697273745c22205c75386261325c7535333535225d2c207b7d2c207b2263616c6c6261636b73223a206e756c6c2c20226572726261636b73223a206e756c6c2c2022636861696e223a206e756c6c2c202263686f7264223a206e756c6c7d5d', '2027-01-05 04:59:41.348590+00:00', '2027-01-05 04:59:41.352998+00:00'),
(15, '01a2e437-a3a9-7428-abc8-9c52d95d3b3d', 'shop.mail', 1, NULL, NULL, NULL, 'celery:shop/mail', 'mail', NULL, '{"celeryOptions":"{\"correlation_id\":\"mail-2\",\"reply_to\":\"41fa0bd1-5e9a-307f-97d7-a87751fb771c\",\"headers\":{\"lang\":\"py\",\"task\":\"shop.mail\",\"id\":\"mail-2\",\"shadow\":null,\"eta\":null,\"expires\":null,\"group\":null,\"group_index\":null,\"retries\":0,\"timelimit\":[null,null],\"root_id\":\"mail-2\",\"parent_id\":null,\"argsrepr\":\"(2,)\",\"kwargsrepr\":\"{}\",\"origin\":\"gen15217@vm\",\"ignore_result\":null,\"replaced_task_nesting\":0,\"stamped_headers\":null,\"stamps\":{}},\"content_encoding\":\"utf-8\"}","correlation_id":"mail-2","celeryExchange":"news","celeryQueue":"mail"}', 'application/json', '\x5b5b325d2c207b7d2c207b2263616c6c6261636b73223a206e756c6c2c20226572726261636b73223a206e756c6c2c2022636861696e223a206e756c6c2c202263686f7264223a206e756c6c7d5d', '2027-01-05 04:59:41.354038+00:00', '2027-01-05 04:59:41.354745+00:00'),
(16, '5454fa4e-f8dd-4bdb-a62b-2cc26d53c3db', 'ship', 1, NULL, NULL, NULL, 'dramatiq:default/shipping', NULL, NULL, NULL, 'application/json', '\x7b2271756575655f6e616d65223a227368697070696e67222c226163746f725f6e616d65223a2273686970222c2261726773223a5b335d2c226b7761726773223a7b7d2c226f7074696f6e73223a7b7d2c226d6573736167655f6964223a2235343534666134652d663864642d346264622d613632622d326363323664353363336462222c226d6573736167655f74696d657374616d70223a313739393132353138313335357d', '2027-01-05 04:59:41.355086+00:00', '2027-01-05 04:59:41.357997+00:00');
SELECT setval(pg_get_serial_sequence('pillarbox_event', 'id'), MAX(id)) FROM pillarbox_event;
DELETE FROM pillarbox_hold;
INSERT INTO pillarbox_hold VALUES
(10, 334477765055357002, 126497359735365774, 'dead', 9, NULL, '2027-01-05 04:59:39.032885+00:00', 'orders', 'permanent: the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.', NULL);
DELETE FROM pillarbox_inbox_consumer;
INSERT INTO pillarbox_inbox_consumer VALUES
('stock', 'vm-15299-fac345', '2027-01-05 04:59:40.975616+00:00', '{"broker":"database","sources":["orders"],"unused_sources":[],"event_types":["order.placed"],"all_atomic":true,"any_atomic":true,"may_drop":false,"borrows_without_transaction":false,"uptime":2.0969863300000497,"ready_seconds":0.0,"stopped":true,"interval":null,"paused":false,"confirmed_pause":"","problem":"","problem_seconds":0.09404117999997652,"rate":2.8612489810555215,"retried":1,"duplicates":0,"buffered":0,"lag":0.0,"handling":"","handling_source":"","handling_seconds":0.0,"time_limited":null,"handler_timeout":null,"workers":null,"free_workers":0,"max_parked":100000,"max_parked_bytes":1073741824,"since_applied":1.0948168449999685,"history":[[40,6,1]],"queues":{},"competing":false,"dropped_types":{},"ignored":[]}'),
('billing', 'vm-15299-0d9e99', '2027-01-05 04:59:40.976031+00:00', '{"broker":"database","sources":["orders"],"unused_sources":[],"event_types":["order.placed"],"all_atomic":false,"any_atomic":false,"may_drop":false,"borrows_without_transaction":false,"uptime":2.1009584549999545,"ready_seconds":0.0,"stopped":true,"interval":null,"paused":false,"confirmed_pause":"","problem":"","problem_seconds":0.005671629999937977,"rate":2.855839431627471,"retried":0,"duplicates":0,"buffered":0,"lag":0.0,"handling":"","handling_source":"","handling_seconds":0.0,"time_limited":null,"handler_timeout":null,"workers":null,"free_workers":0,"max_parked":100000,"max_parked_bytes":1073741824,"since_applied":1.1004884749999064,"history":[[40,6,1]],"queues":{},"competing":false,"dropped_types":{},"ignored":[]}');
DELETE FROM pillarbox_inbox_effect;
INSERT INTO pillarbox_inbox_effect VALUES
('9fa3b8d7-eab0-5111-b8ba-1d5b1682e7a8', 'billing', '01a2e437-9742-766e-b2e3-fb8b53b58185', 'charge', 'done', 1, '604fda83511e1aca5f882d38e8fbf3c5', '2027-01-05 04:59:39.080409+00:00', '2027-01-05 04:59:39.088598+00:00', '{"charge":1}', NULL, NULL),
('883a8058-44eb-542e-91d5-381ae5e7b34c', 'billing', '01a2e437-9738-7223-8172-5b32477788cf', 'charge', 'done', 1, 'beaa0150b58077fa3eb816f3359119a2', '2027-01-05 04:59:39.082304+00:00', '2027-01-05 04:59:39.089255+00:00', '{"charge":0}', NULL, NULL),
('767174b2-92f9-5f8c-ae56-804a29d8ec26', 'billing', '01a2e437-9743-741f-b0b7-338c8877b9b3', 'charge', 'done', 1, 'd9e7ce1666fb0a0b369fa525a4bee87b', '2027-01-05 04:59:39.085232+00:00', '2027-01-05 04:59:39.091271+00:00', '{"charge":2}', NULL, NULL),
('1c3ac0c2-cce1-5915-a0fb-f4262987eb80', 'billing', '01a2e437-9745-76cc-b02a-ed274b47c057', 'charge', 'done', 1, '6582298fe68b037ea265cea9f407fbc4', '2027-01-05 04:59:39.100145+00:00', '2027-01-05 04:59:39.109502+00:00', '{"charge":5}', NULL, NULL),
('ea59cf96-86b3-5928-812f-46223bc8efb5', 'billing', '01a2e437-9744-71e3-ac3a-a5cf2fd91ff4', 'charge', 'done', 1, 'e79733509780fa7b94f9a1223138cc98', '2027-01-05 04:59:39.100631+00:00', '2027-01-05 04:59:39.110981+00:00', '{"charge":4}', NULL, NULL),
('a276504b-df73-5d24-9d7c-97effc0ad722', 'billing', '01a2e437-9744-71e3-ac3a-a5cf2fd91f64', 'charge', 'done', 1, 'ccd7f3bfbeec43922710bc44b43ca1a3', '2027-01-05 04:59:39.118189+00:00', '2027-01-05 04:59:39.120075+00:00', '{"charge":3}', NULL, NULL),
('45cc96d0-7568-5fde-bab1-b65371b7ed7d', 'billing', '01a2e437-9746-7433-a09f-3a4b9d565999', 'charge', 'done', 1, 'f449dbef19acb9b064fc88278802fb5f', '2027-01-05 04:59:39.127824+00:00', '2027-01-05 04:59:39.133393+00:00', '{"charge":7}', NULL, NULL);
DELETE FROM pillarbox_inbox_event;
INSERT INTO pillarbox_inbox_event VALUES
('stock', '01a2e437-9743-741f-b0b7-338c8877b9b3', '2027-01-05 04:59:39.073344+00:00'),
('stock', '01a2e437-9738-7223-8172-5b32477788cf', '2027-01-05 04:59:39.081854+00:00'),
('stock', '01a2e437-9745-76cc-b02a-ed274b47c057', '2027-01-05 04:59:39.083412+00:00'),
('stock', '01a2e437-9742-766e-b2e3-fb8b53b58185', '2027-01-05 04:59:39.085011+00:00'),
('stock', '01a2e437-9744-71e3-ac3a-a5cf2fd91ff4', '2027-01-05 04:59:39.091212+00:00'),
('stock', '01a2e437-9746-7433-a09f-3a4b9d565999', '2027-01-05 04:59:39.095692+00:00'),
('billing', '01a2e437-9742-766e-b2e3-fb8b53b58185', '2027-01-05 04:59:39.096107+00:00'),
('billing', '01a2e437-9743-741f-b0b7-338c8877b9b3', '2027-01-05 04:59:39.096172+00:00'),
('billing', '01a2e437-9738-7223-8172-5b32477788cf', '2027-01-05 04:59:39.112929+00:00'),
('billing', '01a2e437-9745-76cc-b02a-ed274b47c057', '2027-01-05 04:59:39.115846+00:00'),
('billing', '01a2e437-9744-71e3-ac3a-a5cf2fd91ff4', '2027-01-05 04:59:39.120613+00:00'),
('billing', '01a2e437-9746-7433-a09f-3a4b9d565999', '2027-01-05 04:59:39.135343+00:00');
DELETE FROM pillarbox_inbox_event_type;
INSERT INTO pillarbox_inbox_event_type VALUES
('billing', 'order.placed', true, NULL),
('stock', 'order.placed', true, NULL);
DELETE FROM pillarbox_inbox_hold;
INSERT INTO pillarbox_inbox_hold VALUES
(388781298511857742, 'stock', 'orders', '2027-01-05 04:59:39.647080+00:00', '2027-01-05 04:59:39.099992+00:00', '', 0, NULL, true, false, '2027-01-05 04:59:39.099992+00:00'),
(388781298511857742, 'billing', 'orders', NULL, '2027-01-05 04:59:39.131094+00:00', '', 0, NULL, false, false, '2027-01-05 04:59:39.131094+00:00');
DELETE FROM pillarbox_inbox_parked;
INSERT INTO pillarbox_inbox_parked VALUES
(388781298511857742, 'stock', 1, '01a2e437-9744-71e3-ac3a-a5cf2fd91f64', 'RETRY', '2027-01-05 04:59:39.109762+00:00', 217, 'orders', '3/1', 'order.placed', 'order', '0', 1, '2027-01-05 04:59:39.109762+00:00', NULL, 'KeyError: ''total''', 'Traceback (most recent call last):
  File "/srv/shop/store.py", line 42, in reserve
    fail_for_order_3(event)
  File "/srv/shop/store.py", line 36, in fail_for_order_3
    raise KeyError("total")
KeyError: ''total''', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2e437-9744-71e3-ac3a-a5cf2fd91f64","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:38.180051Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', '\x7b226e223a337d'),
(388781298511857742, 'stock', 2, '01a2e437-9746-7433-a09f-3a4b9d56594b', 'HELD', '2027-01-05 04:59:39.109921+00:00', 217, 'orders', '3/2', 'order.placed', 'order', '0', 0, NULL, NULL, '', '', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2e437-9746-7433-a09f-3a4b9d56594b","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:38.182222Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', '\x7b226e223a367d'),
(388781298511857742, 'billing', 1, '01a2e437-9744-71e3-ac3a-a5cf2fd91f64', 'DEAD', '2027-01-05 04:59:39.133008+00:00', 217, 'orders', '3/1', 'order.placed', 'order', '0', 1, '2027-01-05 04:59:39.133008+00:00', NULL, 'KeyError: ''total''', 'Traceback (most recent call last):
  File "/srv/shop/store.py", line 48, in pay
    fail_for_order_3(event)
  File "/srv/shop/store.py", line 36, in fail_for_order_3
    raise KeyError("total")
KeyError: ''total''', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2e437-9744-71e3-ac3a-a5cf2fd91f64","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:38.180051Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', '\x7b226e223a337d'),
(388781298511857742, 'billing', 2, '01a2e437-9746-7433-a09f-3a4b9d56594b', 'HELD', '2027-01-05 04:59:39.133038+00:00', 217, 'orders', '3/2', 'order.placed', 'order', '0', 0, NULL, NULL, '', '', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2e437-9746-7433-a09f-3a4b9d56594b","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:38.182222Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', '\x7b226e223a367d');
DELETE FROM pillarbox_inbox_pruning;
INSERT INTO pillarbox_inbox_pruning VALUES
('stock', '2027-01-05 04:59:40.912500+00:00', '', '2027-01-05 04:59:40.912933+00:00', ''),
('billing', '2027-01-05 04:59:40.934962+00:00', '', '2027-01-05 04:59:40.935481+00:00', '');
DELETE FROM pillarbox_inbox_revision;
INSERT INTO pillarbox_inbox_revision VALUES
(1);
DELETE FROM pillarbox_meta;
INSERT INTO pillarbox_meta VALUES
(1, 1, 16, 'sha256-60', 'polling');
DELETE FROM pillarbox_parked;
INSERT INTO pillarbox_parked VALUES
(10, 334477765055357002, 9, 0, 'DEAD', NULL, 1, 'rejected', 'permanent: the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.', '2027-01-05 04:59:39.036438+00:00', 0, 126497359735365774),
(10, 334477765055357002, 10, 0, 'HELD', NULL, 0, NULL, 'held: waiting for event row 9, which has the same key', '2027-01-05 04:59:39.036559+00:00', 0, 126497359735365774),
(1, 483324709114861553, 13, 0, 'SCHEDULED', '2100-01-01 00:00:00+00:00', 0, NULL, '', '2027-01-05 04:59:41.332848+00:00', 0, 126497359735365774);
DELETE FROM pillarbox_partition;
INSERT INTO pillarbox_partition VALUES
(4, '', 2, 2982216294966235987, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(5, '', 2, 3574093686726057519, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(6, '', 2, 3621861666353486398, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(7, '', 2, 939334243515523830, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(8, '', 2, 3431046607122491047, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(9, '', 2, 277403333305231472, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(10, '', 2, 1149040936545407588, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(11, '', 2, 4608667801889526657, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(12, '', 2, 259733142155396122, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(13, '', 2, 3516263729107994536, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(14, '', 2, 31331874806093025, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(15, '', 2, 260980694250924496, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(0, '', 2, 3583855282746528895, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(1, '', 2, 3896986396740660985, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(2, '', 2, 1498612238571648121, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(3, '', 2, 2276195309103680250, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0);
DELETE FROM pillarbox_ready;
INSERT INTO pillarbox_ready VALUES
(14, 11, 0, 956792697637953902, 0, 0),
(3, 12, 0, 432009897232336627, 0, 0),
(7, 14, 0, 199081532303085959, 0, 0),
(1, 15, 0, 512117004327367457, 0, 0),
(6, 16, 0, 178073092818428086, 0, 0);
DELETE FROM pillarbox_receipt;
INSERT INTO pillarbox_receipt VALUES
(1, 0, '2027-01-05 04:59:39.039054+00:00', 'vm-15299-c133e0088c', 1, 3, 0),
(4, 0, '2027-01-05 04:59:39.039181+00:00', 'vm-15299-c133e0088c', 1, 3, 1),
(7, 0, '2027-01-05 04:59:39.039184+00:00', 'vm-15299-c133e0088c', 1, 3, 2),
(2, 0, '2027-01-05 04:59:39.039186+00:00', 'vm-15299-c133e0088c', 1, 14, 0),
(3, 0, '2027-01-05 04:59:39.039187+00:00', 'vm-15299-c133e0088c', 1, 14, 1),
(5, 0, '2027-01-05 04:59:39.039188+00:00', 'vm-15299-c133e0088c', 1, 14, 2),
(6, 0, '2027-01-05 04:59:39.039189+00:00', 'vm-15299-c133e0088c', 1, 14, 3),
(8, 0, '2027-01-05 04:59:39.039190+00:00', 'vm-15299-c133e0088c', 1, 14, 4);
DELETE FROM pillarbox_revision;
INSERT INTO pillarbox_revision VALUES
(1);
DELETE FROM pillarbox_state;
INSERT INTO pillarbox_state VALUES
(1, 'database', '[]', 'the outbox''s database', '', '', '[]', NULL, NULL, NULL, NULL, 604800.0, '', NULL, NULL, NULL, NULL);
DELETE FROM pillarbox_stats;
INSERT INTO pillarbox_stats VALUES
('2027-01-05 04:59:00+00:00', 'orders', 0, 0, 8, 1);
DELETE FROM reserved;
INSERT INTO reserved VALUES
(2),
(0),
(5),
(1),
(4),
(7);
COMMIT;
