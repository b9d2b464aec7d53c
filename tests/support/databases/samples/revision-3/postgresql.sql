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
CREATE TABLE IF NOT EXISTS pillarbox_publication (
    publication VARCHAR(100) COLLATE "C" NOT NULL,
    builder VARCHAR(64),
    seen_at TIMESTAMP(6) WITH TIME ZONE,
    checked_at TIMESTAMP(6) WITH TIME ZONE,
    problem TEXT,
    PRIMARY KEY (publication)
);
CREATE TABLE IF NOT EXISTS pillarbox_marker (
    publication VARCHAR(100) COLLATE "C" NOT NULL,
    priority SMALLINT NOT NULL,
    marker_id BIGINT GENERATED BY DEFAULT AS IDENTITY,
    source VARCHAR(32) NOT NULL,
    row_key TEXT NOT NULL,
    marked_at TIMESTAMP(6) WITH TIME ZONE NOT NULL,
    error TEXT,
    PRIMARY KEY (publication, priority, marker_id)
);
ALTER TABLE pillarbox_marker SET (
  vacuum_truncate = off,
  autovacuum_vacuum_threshold = 5000, autovacuum_vacuum_scale_factor = 0,
  autovacuum_analyze_threshold = 5000, autovacuum_analyze_scale_factor = 0
);
CREATE TABLE IF NOT EXISTS pillarbox_ledger (
    publication VARCHAR(100) COLLATE "C" NOT NULL,
    row_key VARCHAR(600) COLLATE "C" NOT NULL,
    digest VARCHAR(32) NOT NULL,
    event_id VARCHAR(36) NOT NULL,
    deletion TEXT,
    deletion_digest VARCHAR(32) COLLATE "C",
    PRIMARY KEY (publication, row_key)
);
CREATE INDEX IF NOT EXISTS pillarbox_deletion ON pillarbox_ledger (deletion_digest) WHERE deletion_digest IS NOT NULL;
INSERT INTO pillarbox_revision (revision) SELECT MAX(revision) + 1 FROM pillarbox_revision WHERE revision = 2;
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
INSERT INTO pillarbox_inbox_revision (revision) SELECT MAX(revision) + 1 FROM pillarbox_inbox_revision WHERE revision = 2;
COMMIT;
CREATE TABLE reserved (n INTEGER);
BEGIN;
DELETE FROM pillarbox_attempt;
INSERT INTO pillarbox_attempt VALUES
(9, 0, '2027-01-10 01:13:52.217768+00:00', 'vm-15090-0a83dc7000', 'rejected', 'the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.');
DELETE FROM pillarbox_broker_message;
INSERT INTO pillarbox_broker_message VALUES
(4, 0, '"0"', '{"id":"01a2fd28-a4a1-73d7-a49d-78f86480873e","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-10T01:13:48.961827Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', '\x7b226e223a307d', '2027-01-10 01:13:52.210345+00:00'),
(4, 1, '"0"', '{"id":"01a2fd28-a4d0-75c8-af12-dbffad409f36","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-10T01:13:49.008922Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', '\x7b226e223a337d', '2027-01-10 01:13:52.210345+00:00'),
(4, 2, '"0"', '{"id":"01a2fd28-a4db-7530-b27e-1b521521368c","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-10T01:13:49.019743Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', '\x7b226e223a367d', '2027-01-10 01:13:52.210345+00:00'),
(15, 0, '"1"', '{"id":"01a2fd28-a4c9-7249-8c7c-6f71697a8151","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-10T01:13:49.001527Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', '\x7b226e223a317d', '2027-01-10 01:13:52.210345+00:00'),
(15, 1, '"2"', '{"id":"01a2fd28-a4cc-72ce-a227-5dc552077109","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-10T01:13:49.004245Z","contentType":"application/json","aggregateType":"order","aggregateId":"2"}', '\x7b226e223a327d', '2027-01-10 01:13:52.210345+00:00'),
(15, 2, '"1"', '{"id":"01a2fd28-a4d2-7018-bd2a-bbf812d80c99","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-10T01:13:49.010438Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', '\x7b226e223a347d', '2027-01-10 01:13:52.210345+00:00'),
(15, 3, '"2"', '{"id":"01a2fd28-a4d4-75b1-b1a1-c9b62bb0e195","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-10T01:13:49.012598Z","contentType":"application/json","aggregateType":"order","aggregateId":"2"}', '\x7b226e223a357d', '2027-01-10 01:13:52.210345+00:00'),
(15, 4, '"1"', '{"id":"01a2fd28-a4dd-75fa-8b26-e75254fe0203","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-10T01:13:49.021206Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', '\x7b226e223a377d', '2027-01-10 01:13:52.210345+00:00');
DELETE FROM pillarbox_broker_offset;
INSERT INTO pillarbox_broker_offset VALUES
(1, 'billing', 0, '0304897cce5dd90bec6060fe'),
(2, 'billing', 0, '0304897cce5dd90bec6060fe'),
(3, 'billing', 0, '0304897cce5dd90bec6060fe'),
(5, 'billing', 0, '0304897cce5dd90bec6060fe'),
(6, 'billing', 0, '0304897cce5dd90bec6060fe'),
(7, 'billing', 0, '0304897cce5dd90bec6060fe'),
(8, 'billing', 0, '0304897cce5dd90bec6060fe'),
(9, 'billing', 0, '0304897cce5dd90bec6060fe'),
(10, 'billing', 0, '0304897cce5dd90bec6060fe'),
(11, 'billing', 0, '0304897cce5dd90bec6060fe'),
(12, 'billing', 0, '0304897cce5dd90bec6060fe'),
(13, 'billing', 0, '0304897cce5dd90bec6060fe'),
(14, 'billing', 0, '0304897cce5dd90bec6060fe'),
(16, 'billing', 0, '0304897cce5dd90bec6060fe'),
(1, 'stock', 0, '32151f4f9f51520f239a0b3e'),
(2, 'stock', 0, '32151f4f9f51520f239a0b3e'),
(3, 'stock', 0, '32151f4f9f51520f239a0b3e'),
(5, 'stock', 0, '32151f4f9f51520f239a0b3e'),
(6, 'stock', 0, '32151f4f9f51520f239a0b3e'),
(7, 'stock', 0, '32151f4f9f51520f239a0b3e'),
(8, 'stock', 0, '32151f4f9f51520f239a0b3e'),
(9, 'stock', 0, '32151f4f9f51520f239a0b3e'),
(10, 'stock', 0, '32151f4f9f51520f239a0b3e'),
(11, 'stock', 0, '32151f4f9f51520f239a0b3e'),
(12, 'stock', 0, '32151f4f9f51520f239a0b3e'),
(13, 'stock', 0, '32151f4f9f51520f239a0b3e'),
(14, 'stock', 0, '32151f4f9f51520f239a0b3e'),
(16, 'stock', 0, '32151f4f9f51520f239a0b3e'),
(4, 'stock', 3, '32151f4f9f51520f239a0b3e'),
(15, 'stock', 5, '32151f4f9f51520f239a0b3e'),
(4, 'billing', 3, '0304897cce5dd90bec6060fe'),
(15, 'billing', 5, '0304897cce5dd90bec6060fe');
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
(1, '01a2fd28-a4a1-73d7-a49d-78f86480873e', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a307d', '2027-01-10 01:13:48.961827+00:00', '2027-01-10 01:13:48.996405+00:00'),
(2, '01a2fd28-a4c9-7249-8c7c-6f71697a8151', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a317d', '2027-01-10 01:13:49.001527+00:00', '2027-01-10 01:13:49.003006+00:00'),
(3, '01a2fd28-a4cc-72ce-a227-5dc552077109', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a327d', '2027-01-10 01:13:49.004245+00:00', '2027-01-10 01:13:49.007934+00:00'),
(4, '01a2fd28-a4d0-75c8-af12-dbffad409f36', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a337d', '2027-01-10 01:13:49.008922+00:00', '2027-01-10 01:13:49.009742+00:00'),
(5, '01a2fd28-a4d2-7018-bd2a-bbf812d80c99', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a347d', '2027-01-10 01:13:49.010438+00:00', '2027-01-10 01:13:49.011824+00:00'),
(6, '01a2fd28-a4d4-75b1-b1a1-c9b62bb0e195', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a357d', '2027-01-10 01:13:49.012598+00:00', '2027-01-10 01:13:49.014257+00:00'),
(7, '01a2fd28-a4db-7530-b27e-1b521521368c', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a367d', '2027-01-10 01:13:49.019743+00:00', '2027-01-10 01:13:49.020510+00:00'),
(8, '01a2fd28-a4dd-75fa-8b26-e75254fe0203', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a377d', '2027-01-10 01:13:49.021206+00:00', '2027-01-10 01:13:49.021815+00:00'),
(9, '01a2fd28-a4df-7618-8f4b-08845383380d', 'order.placed', 1, 'order', '10', '10', 'orders', NULL, NULL, '{', 'application/json', '\x7b226e223a31307d', '2027-01-10 01:13:49.023736+00:00', '2027-01-10 01:13:49.024294+00:00'),
(10, '01a2fd28-a4e2-7629-88f5-65f646ac6820', 'order.placed', 1, 'order', '10', '10', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a31317d', '2027-01-10 01:13:49.026168+00:00', '2027-01-10 01:13:49.026739+00:00'),
(11, '01a2fd28-c00b-7656-a00c-0ca1ffbe9093', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a387d', '2027-01-10 01:13:55.979740+00:00', '2027-01-10 01:13:55.982773+00:00'),
(12, '01a2fd28-c01c-718c-b7b3-84fe3e2547e2', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a397d', '2027-01-10 01:13:55.996057+00:00', '2027-01-10 01:13:55.999549+00:00'),
(13, '01a2fd28-c022-703a-be12-472051017f70', 'order.placed', 1, 'order', '12', '12', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a31327d', '2027-01-10 01:13:56.002710+00:00', '2027-01-10 01:13:56.008922+00:00'),
(14, '01a2fd28-c048-7723-b48c-df1278e1eec9', 'shop.bill', 1, NULL, NULL, NULL, 'celery:shop/celery', NULL, NULL, '{"celeryOptions":"{\"correlation_id\":\"bill-1\",\"reply_to\":\"64627391-d06f-3b8b-89fd-ecc6edebecd7\",\"priority\":5,\"headers\":{\"lang\":\"py\",\"task\":\"shop.bill\",\"id\":\"bill-1\",\"shadow\":null,\"eta\":null,\"expires\":null,\"group\":null,\"group_index\":null,\"retries\":0,\"timelimit\":[null,null],\"root_id\":\"bill-1\",\"parent_id\":null,\"argsrepr\":\"(''the \\\"first\\\" 订单'',)\",\"kwargsrepr\":\"{}\",\"origin\":\"gen15065@vm\",\"ignore_result\":null,\"replaced_task_nesting\":0,\"stamped_headers\":null,\"stamps\":{}},\"content_encoding\":\"utf-8\"}","correlation_id":"bill-1"}', 'application/json', '\x5b5b22746865205c2266697273745c22205c75386261325c7535333535225d2c207b7d2c207b2263616c6c6261636b73223a206e756c6c2c20226572726261636b73223a206e756c6c2c2022636861696e223a206e756c6c2c202263686f7264223a206e756c6c7d5d', '2027-01-10 01:13:56.121165+00:00', '2027-01-10 01:13:56.145824+00:00'),
(15, '01a2fd28-c0b4-70f9-9e91-2117064fd232', 'shop.mail', 1, NULL, NULL, NULL, 'celery:shop/mail', 'mail', NULL, '{"celeryOptions":"{\"correlation_id\":\"mail-2\",\"reply_to\":\"64627391-d06f-3b8b-89fd-ecc6edebecd7\",\"headers\":{\"lang\":\"py\",\"task\":\"shop.mail\",\"id\":\"mail-2\",\"shadow\":null,\"eta\":null,\"expires\":null,\"group\":null,\"group_index\":null,\"retries\":0,\"timelimit\":[null,null],\"root_id\":\"mail-2\",\"parent_id\":null,\"argsrepr\":\"(2,)\",\"kwargsrepr\":\"{}\",\"origin\":\"gen15065@vm\",\"ignore_result\":null,\"replaced_task_nesting\":0,\"stamped_headers\":null,\"stamps\":{}},\"content_encoding\":\"utf-8\"}","correlation_id":"mail-2","celeryExchange":"news","celeryQueue":"mail"}', 'application/json', '\x5b5b325d2c207b7d2c207b2263616c6c6261636b73223a206e756c6c2c20226572726261636b73223a206e756c6c2c2022636861696e223a206e756c6c2c202263686f7264223a206e756c6c7d5d', '2027-01-10 01:13:56.149909+00:00', '2027-01-10 01:13:56.161419+00:00'),
(16, '3156557c-9eee-483c-9f62-7f7b471e5737', 'ship', 1, NULL, NULL, NULL, 'dramatiq:default/shipping', NULL, NULL, NULL, 'application/json', '\x7b2271756575655f6e616d65223a227368697070696e67222c226163746f725f6e616d65223a2273686970222c2261726773223a5b335d2c226b7761726773223a7b7d2c226f7074696f6e73223a7b7d2c226d6573736167655f6964223a2233313536353537632d396565652d343833632d396636322d376637623437316535373337222c226d6573736167655f74696d657374616d70223a313739393534333633363136327d', '2027-01-10 01:13:56.162410+00:00', '2027-01-10 01:13:56.180364+00:00');
SELECT setval(pg_get_serial_sequence('pillarbox_event', 'id'), MAX(id)) FROM pillarbox_event;
DELETE FROM pillarbox_hold;
INSERT INTO pillarbox_hold VALUES
(10, 334477765055357002, 126497359735365774, 'dead', 9, NULL, '2027-01-10 01:13:52.226796+00:00', 'orders', 'permanent: the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.', NULL);
DELETE FROM pillarbox_inbox_consumer;
INSERT INTO pillarbox_inbox_consumer VALUES
('stock', 'vm-15090-a275db', '2027-01-10 01:13:54.603177+00:00', '{"broker":"database","sources":["orders"],"unused_sources":[],"event_types":["order.placed"],"all_atomic":true,"any_atomic":true,"may_drop":false,"borrows_without_transaction":false,"uptime":2.8677059399999507,"ready_seconds":0.0,"stopped":true,"interval":null,"paused":false,"confirmed_pause":"","problem":"","problem_seconds":0.3461648619999096,"rate":2.1078602510309072,"retried":1,"duplicates":0,"buffered":0,"lag":0.0,"handling":"","handling_source":"","handling_seconds":0.0,"time_limited":null,"handler_timeout":null,"workers":null,"free_workers":0,"max_parked":100000,"max_parked_bytes":1073741824,"since_applied":1.8186315239998976,"history":[[54,6,1]],"queues":{},"competing":false,"dropped_types":{},"ignored":[],"handler_digests":{},"has_connected":true}'),
('billing', 'vm-15090-58b7d1', '2027-01-10 01:13:54.623926+00:00', '{"broker":"database","sources":["orders"],"unused_sources":[],"event_types":["order.placed"],"all_atomic":false,"any_atomic":false,"may_drop":false,"borrows_without_transaction":false,"uptime":2.890610023000022,"ready_seconds":0.0,"stopped":true,"interval":null,"paused":false,"confirmed_pause":"","problem":"","problem_seconds":0.02329906700003903,"rate":2.107584087172762,"retried":0,"duplicates":0,"buffered":0,"lag":0.0,"handling":"","handling_source":"","handling_seconds":0.0,"time_limited":null,"handler_timeout":null,"workers":null,"free_workers":0,"max_parked":100000,"max_parked_bytes":1073741824,"since_applied":1.8419305909999366,"history":[[54,6,1]],"queues":{},"competing":false,"dropped_types":{},"ignored":[],"handler_digests":{},"has_connected":true}');
DELETE FROM pillarbox_inbox_effect;
INSERT INTO pillarbox_inbox_effect VALUES
('5cd6702b-c4a2-56c9-9b1b-3b7480943108', 'billing', '01a2fd28-a4a1-73d7-a49d-78f86480873e', 'charge', 'done', 1, '799a1948adf0a4a07c020b88aff1513c', '2027-01-10 01:13:52.341684+00:00', '2027-01-10 01:13:52.353376+00:00', '{"charge":0}', NULL, NULL, '3e429e19995b5a2746ebcc7e37ae349daff6d5387b41d4a9e99c13790c05595c'),
('e64d729e-f106-5e6a-9fcd-8c516ccd8f92', 'billing', '01a2fd28-a4cc-72ce-a227-5dc552077109', 'charge', 'done', 1, '679750477d945a8b622ec9cced4c1f15', '2027-01-10 01:13:52.339215+00:00', '2027-01-10 01:13:52.353930+00:00', '{"charge":2}', NULL, NULL, 'ed53231f29199a97152464e58651cfe50d92db1f1e764c8ad9f87b401826b613'),
('2b4cddb2-6728-5285-a44c-e9a8b429240d', 'billing', '01a2fd28-a4c9-7249-8c7c-6f71697a8151', 'charge', 'done', 1, '8a67f4acfc7bdce60f66c6a52003206e', '2027-01-10 01:13:52.347832+00:00', '2027-01-10 01:13:52.368661+00:00', '{"charge":1}', NULL, NULL, 'b15b3294f43f51be292018891d12b760426860e3346d5c531c20605b30167b3a'),
('bac0eb4a-7eaa-54cb-afec-ceb408b653b8', 'billing', '01a2fd28-a4d0-75c8-af12-dbffad409f36', 'charge', 'done', 1, 'fc6b559cf4a6ee195289cf06e6d97c06', '2027-01-10 01:13:52.375641+00:00', '2027-01-10 01:13:52.398457+00:00', '{"charge":3}', NULL, NULL, '3e429e19995b5a2746ebcc7e37ae349daff6d5387b41d4a9e99c13790c05595c'),
('aa34d01f-fe44-5d16-92dc-a5ed2793a263', 'billing', '01a2fd28-a4d4-75b1-b1a1-c9b62bb0e195', 'charge', 'done', 1, '39cbd717f8dadac5593c81dee51fb6fa', '2027-01-10 01:13:52.376501+00:00', '2027-01-10 01:13:52.404703+00:00', '{"charge":5}', NULL, NULL, 'ed53231f29199a97152464e58651cfe50d92db1f1e764c8ad9f87b401826b613'),
('16e9aab0-08e7-5e81-a3b3-e9b9d4ade483', 'billing', '01a2fd28-a4d2-7018-bd2a-bbf812d80c99', 'charge', 'done', 1, '64e823698d122e5c04e13cb5fe79f645', '2027-01-10 01:13:52.411636+00:00', '2027-01-10 01:13:52.427119+00:00', '{"charge":4}', NULL, NULL, 'b15b3294f43f51be292018891d12b760426860e3346d5c531c20605b30167b3a'),
('2540568f-d9e3-596e-bc52-1d1260e82ce7', 'billing', '01a2fd28-a4dd-75fa-8b26-e75254fe0203', 'charge', 'done', 1, 'd1a7778677fa25671fca98307b3f3f4f', '2027-01-10 01:13:52.458758+00:00', '2027-01-10 01:13:52.460547+00:00', '{"charge":7}', NULL, NULL, 'b15b3294f43f51be292018891d12b760426860e3346d5c531c20605b30167b3a');
DELETE FROM pillarbox_inbox_event;
INSERT INTO pillarbox_inbox_event VALUES
('stock', '01a2fd28-a4a1-73d7-a49d-78f86480873e', '2027-01-10 01:13:52.255971+00:00'),
('stock', '01a2fd28-a4c9-7249-8c7c-6f71697a8151', '2027-01-10 01:13:52.301635+00:00'),
('stock', '01a2fd28-a4cc-72ce-a227-5dc552077109', '2027-01-10 01:13:52.309258+00:00'),
('stock', '01a2fd28-a4d4-75b1-b1a1-c9b62bb0e195', '2027-01-10 01:13:52.327581+00:00'),
('stock', '01a2fd28-a4d2-7018-bd2a-bbf812d80c99', '2027-01-10 01:13:52.330549+00:00'),
('stock', '01a2fd28-a4dd-75fa-8b26-e75254fe0203', '2027-01-10 01:13:52.341159+00:00'),
('billing', '01a2fd28-a4cc-72ce-a227-5dc552077109', '2027-01-10 01:13:52.362694+00:00'),
('billing', '01a2fd28-a4a1-73d7-a49d-78f86480873e', '2027-01-10 01:13:52.367239+00:00'),
('billing', '01a2fd28-a4c9-7249-8c7c-6f71697a8151', '2027-01-10 01:13:52.379728+00:00'),
('billing', '01a2fd28-a4d2-7018-bd2a-bbf812d80c99', '2027-01-10 01:13:52.451925+00:00'),
('billing', '01a2fd28-a4d4-75b1-b1a1-c9b62bb0e195', '2027-01-10 01:13:52.451951+00:00'),
('billing', '01a2fd28-a4dd-75fa-8b26-e75254fe0203', '2027-01-10 01:13:52.465060+00:00');
DELETE FROM pillarbox_inbox_event_type;
INSERT INTO pillarbox_inbox_event_type VALUES
('stock', 'order.placed', true, NULL, '{"orders":{"store.reserve":null}}'),
('billing', 'order.placed', true, NULL, '{"orders":{"store.pay":null}}');
DELETE FROM pillarbox_inbox_hold;
INSERT INTO pillarbox_inbox_hold VALUES
(388781298511857742, 'stock', 'orders', '2027-01-10 01:13:52.372912+00:00', '2027-01-10 01:13:52.320633+00:00', '', 0, NULL, true, false, '2027-01-10 01:13:52.320633+00:00'),
(388781298511857742, 'billing', 'orders', NULL, '2027-01-10 01:13:52.419615+00:00', '', 0, NULL, false, false, '2027-01-10 01:13:52.419615+00:00');
DELETE FROM pillarbox_inbox_parked;
INSERT INTO pillarbox_inbox_parked VALUES
(388781298511857742, 'stock', 1, '01a2fd28-a4d0-75c8-af12-dbffad409f36', 'RETRY', '2027-01-10 01:13:52.331053+00:00', 217, 'orders', '3/1', 'order.placed', 'order', '0', 1, '2027-01-10 01:13:52.331053+00:00', NULL, 'KeyError: ''total''', 'Traceback (most recent call last):
  File "/srv/shop/store.py", line 42, in reserve
    fail_for_order_3(event)
  File "/srv/shop/store.py", line 36, in fail_for_order_3
    raise KeyError("total")
KeyError: ''total''', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2fd28-a4d0-75c8-af12-dbffad409f36","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-10T01:13:49.008922Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', '\x7b226e223a337d'),
(388781298511857742, 'stock', 2, '01a2fd28-a4db-7530-b27e-1b521521368c', 'HELD', '2027-01-10 01:13:52.331186+00:00', 217, 'orders', '3/2', 'order.placed', 'order', '0', 0, NULL, NULL, '', '', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2fd28-a4db-7530-b27e-1b521521368c","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-10T01:13:49.019743Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', '\x7b226e223a367d'),
(388781298511857742, 'billing', 1, '01a2fd28-a4d0-75c8-af12-dbffad409f36', 'DEAD', '2027-01-10 01:13:52.437746+00:00', 217, 'orders', '3/1', 'order.placed', 'order', '0', 1, '2027-01-10 01:13:52.437746+00:00', NULL, 'KeyError: ''total''', 'Traceback (most recent call last):
  File "/srv/shop/store.py", line 48, in pay
    fail_for_order_3(event)
  File "/srv/shop/store.py", line 36, in fail_for_order_3
    raise KeyError("total")
KeyError: ''total''', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2fd28-a4d0-75c8-af12-dbffad409f36","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-10T01:13:49.008922Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', '\x7b226e223a337d'),
(388781298511857742, 'billing', 2, '01a2fd28-a4db-7530-b27e-1b521521368c', 'HELD', '2027-01-10 01:13:52.437783+00:00', 217, 'orders', '3/2', 'order.placed', 'order', '0', 0, NULL, NULL, '', '', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2fd28-a4db-7530-b27e-1b521521368c","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-10T01:13:49.019743Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', '\x7b226e223a367d');
DELETE FROM pillarbox_inbox_pruning;
INSERT INTO pillarbox_inbox_pruning VALUES
('stock', '2027-01-10 01:13:54.354809+00:00', '', '2027-01-10 01:13:54.355614+00:00', ''),
('billing', '2027-01-10 01:13:54.442983+00:00', '', '2027-01-10 01:13:54.446800+00:00', '');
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
(10, 334477765055357002, 9, 0, 'DEAD', NULL, 1, 'rejected', 'permanent: the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.', '2027-01-10 01:13:52.254341+00:00', 0, 126497359735365774),
(10, 334477765055357002, 10, 0, 'HELD', NULL, 0, NULL, 'held: waiting for event row 9, which has the same key', '2027-01-10 01:13:52.254485+00:00', 0, 126497359735365774),
(1, 483324709114861553, 13, 0, 'SCHEDULED', '2100-01-01 00:00:00+00:00', 0, NULL, '', '2027-01-10 01:13:56.008991+00:00', 0, 126497359735365774);
DELETE FROM pillarbox_partition;
INSERT INTO pillarbox_partition VALUES
(4, '', 2, 4172009890507429219, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(5, '', 2, 45414956332432837, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(6, '', 2, 2890850654287685458, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(7, '', 2, 4449152017620096288, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(8, '', 2, 909688303834028001, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(9, '', 2, 4230959852390937999, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(10, '', 2, 3009502511091784966, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(11, '', 2, 3298252726665283508, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(12, '', 2, 1902054212215381866, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(13, '', 2, 390448690441552670, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(14, '', 2, 3146495789538409566, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(15, '', 2, 654250413805257895, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(0, '', 2, 3105437887597421131, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(1, '', 2, 2838961893654093096, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(2, '', 2, 1078128198682821965, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(3, '', 2, 3170659689292186318, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0);
DELETE FROM pillarbox_ready;
INSERT INTO pillarbox_ready VALUES
(14, 11, 0, 956792697637953902, 0, 0),
(3, 12, 0, 432009897232336627, 0, 0),
(9, 14, 0, 250523388167143513, 0, 0),
(4, 15, 0, 648836530213351188, 0, 0),
(10, 16, 0, 289536691160997466, 0, 0);
DELETE FROM pillarbox_receipt;
INSERT INTO pillarbox_receipt VALUES
(1, 0, '2027-01-10 01:13:52.265024+00:00', 'vm-15090-0a83dc7000', 1, 3, 0),
(4, 0, '2027-01-10 01:13:52.265166+00:00', 'vm-15090-0a83dc7000', 1, 3, 1),
(7, 0, '2027-01-10 01:13:52.265170+00:00', 'vm-15090-0a83dc7000', 1, 3, 2),
(2, 0, '2027-01-10 01:13:52.265172+00:00', 'vm-15090-0a83dc7000', 1, 14, 0),
(3, 0, '2027-01-10 01:13:52.265173+00:00', 'vm-15090-0a83dc7000', 1, 14, 1),
(5, 0, '2027-01-10 01:13:52.265175+00:00', 'vm-15090-0a83dc7000', 1, 14, 2),
(6, 0, '2027-01-10 01:13:52.265176+00:00', 'vm-15090-0a83dc7000', 1, 14, 3),
(8, 0, '2027-01-10 01:13:52.265177+00:00', 'vm-15090-0a83dc7000', 1, 14, 4);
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
('2027-01-10 01:13:00+00:00', 'orders', 0, 0, 8, 1);
DELETE FROM reserved;
INSERT INTO reserved VALUES
(0),
(1),
(2),
(4),
(5),
(7);
COMMIT;
