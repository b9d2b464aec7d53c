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
    event_key VARCHAR(255),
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
CREATE TABLE IF NOT EXISTS pillarbox_inbox_erasure (
    event_id VARCHAR(100) COLLATE "C" NOT NULL,
    erased_at TIMESTAMP(6) WITH TIME ZONE NOT NULL,
    PRIMARY KEY (event_id)
);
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
    PRIMARY KEY (consumer, source)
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
    claim VARCHAR(32) NOT NULL,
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
    claim VARCHAR(32) NOT NULL,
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
(9, 0, '2027-01-05 04:58:54.240440+00:00', 'vm-12673-978f1324eb', 'rejected', 'the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.');
DELETE FROM pillarbox_broker_message;
INSERT INTO pillarbox_broker_message VALUES
(4, 0, '"0"', '{"id":"01a2e436-e494-73ab-bc77-19ac11d44733","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:58:52.436682Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', '\x7b226e223a307d', '2027-01-05 04:58:54.232662+00:00'),
(4, 1, '"0"', '{"id":"01a2e436-e4b2-7141-854a-3807aa8c5495","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:58:52.466193Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', '\x7b226e223a337d', '2027-01-05 04:58:54.232662+00:00'),
(4, 2, '"0"', '{"id":"01a2e436-e4b6-70d5-9932-783e5668bdcc","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:58:52.470075Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', '\x7b226e223a367d', '2027-01-05 04:58:54.232662+00:00'),
(15, 0, '"1"', '{"id":"01a2e436-e4ae-73b1-80ea-4daa761bde19","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:58:52.462832Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', '\x7b226e223a317d', '2027-01-05 04:58:54.232662+00:00'),
(15, 1, '"2"', '{"id":"01a2e436-e4b0-7629-a50d-a8150fb2c3b4","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:58:52.464052Z","contentType":"application/json","aggregateType":"order","aggregateId":"2"}', '\x7b226e223a327d', '2027-01-05 04:58:54.232662+00:00'),
(15, 2, '"1"', '{"id":"01a2e436-e4b2-7141-854a-3807aa8c54e7","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:58:52.467000Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', '\x7b226e223a347d', '2027-01-05 04:58:54.232662+00:00'),
(15, 3, '"2"', '{"id":"01a2e436-e4b4-70d2-83ca-bd76757b5b50","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:58:52.468095Z","contentType":"application/json","aggregateType":"order","aggregateId":"2"}', '\x7b226e223a357d', '2027-01-05 04:58:54.232662+00:00'),
(15, 4, '"1"', '{"id":"01a2e436-e4b7-7550-995d-0b2ea05ff3e4","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:58:52.471412Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', '\x7b226e223a377d', '2027-01-05 04:58:54.232662+00:00');
DELETE FROM pillarbox_broker_offset;
INSERT INTO pillarbox_broker_offset VALUES
(1, 'stock', 0, '46454a3d481fb4138d722e4c'),
(2, 'stock', 0, '46454a3d481fb4138d722e4c'),
(3, 'stock', 0, '46454a3d481fb4138d722e4c'),
(5, 'stock', 0, '46454a3d481fb4138d722e4c'),
(6, 'stock', 0, '46454a3d481fb4138d722e4c'),
(7, 'stock', 0, '46454a3d481fb4138d722e4c'),
(8, 'stock', 0, '46454a3d481fb4138d722e4c'),
(9, 'stock', 0, '46454a3d481fb4138d722e4c'),
(10, 'stock', 0, '46454a3d481fb4138d722e4c'),
(11, 'stock', 0, '46454a3d481fb4138d722e4c'),
(12, 'stock', 0, '46454a3d481fb4138d722e4c'),
(13, 'stock', 0, '46454a3d481fb4138d722e4c'),
(14, 'stock', 0, '46454a3d481fb4138d722e4c'),
(16, 'stock', 0, '46454a3d481fb4138d722e4c'),
(1, 'billing', 0, 'ab80021ae62325d9d15e139a'),
(2, 'billing', 0, 'ab80021ae62325d9d15e139a'),
(3, 'billing', 0, 'ab80021ae62325d9d15e139a'),
(5, 'billing', 0, 'ab80021ae62325d9d15e139a'),
(6, 'billing', 0, 'ab80021ae62325d9d15e139a'),
(7, 'billing', 0, 'ab80021ae62325d9d15e139a'),
(8, 'billing', 0, 'ab80021ae62325d9d15e139a'),
(9, 'billing', 0, 'ab80021ae62325d9d15e139a'),
(10, 'billing', 0, 'ab80021ae62325d9d15e139a'),
(11, 'billing', 0, 'ab80021ae62325d9d15e139a'),
(12, 'billing', 0, 'ab80021ae62325d9d15e139a'),
(13, 'billing', 0, 'ab80021ae62325d9d15e139a'),
(14, 'billing', 0, 'ab80021ae62325d9d15e139a'),
(16, 'billing', 0, 'ab80021ae62325d9d15e139a'),
(4, 'stock', 3, '46454a3d481fb4138d722e4c'),
(15, 'stock', 5, '46454a3d481fb4138d722e4c'),
(4, 'billing', 3, 'ab80021ae62325d9d15e139a'),
(15, 'billing', 5, 'ab80021ae62325d9d15e139a');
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
(1, '01a2e436-e494-73ab-bc77-19ac11d44733', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a307d', '2027-01-05 04:58:52.436682+00:00', '2027-01-05 04:58:52.454521+00:00'),
(2, '01a2e436-e4ae-73b1-80ea-4daa761bde19', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a317d', '2027-01-05 04:58:52.462832+00:00', '2027-01-05 04:58:52.463674+00:00'),
(3, '01a2e436-e4b0-7629-a50d-a8150fb2c3b4', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a327d', '2027-01-05 04:58:52.464052+00:00', '2027-01-05 04:58:52.465812+00:00'),
(4, '01a2e436-e4b2-7141-854a-3807aa8c5495', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a337d', '2027-01-05 04:58:52.466193+00:00', '2027-01-05 04:58:52.466616+00:00'),
(5, '01a2e436-e4b2-7141-854a-3807aa8c54e7', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a347d', '2027-01-05 04:58:52.467000+00:00', '2027-01-05 04:58:52.467449+00:00'),
(6, '01a2e436-e4b4-70d2-83ca-bd76757b5b50', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a357d', '2027-01-05 04:58:52.468095+00:00', '2027-01-05 04:58:52.469783+00:00'),
(7, '01a2e436-e4b6-70d5-9932-783e5668bdcc', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a367d', '2027-01-05 04:58:52.470075+00:00', '2027-01-05 04:58:52.470502+00:00'),
(8, '01a2e436-e4b7-7550-995d-0b2ea05ff3e4', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a377d', '2027-01-05 04:58:52.471412+00:00', '2027-01-05 04:58:52.471789+00:00'),
(9, '01a2e436-e4b8-7141-9084-af8406b7206c', 'order.placed', 1, 'order', '10', '10', 'orders', NULL, NULL, '{', 'application/json', '\x7b226e223a31307d', '2027-01-05 04:58:52.472575+00:00', '2027-01-05 04:58:52.474402+00:00'),
(10, '01a2e436-e4c0-7413-a45e-10188202f0b3', 'order.placed', 1, 'order', '10', '10', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a31317d', '2027-01-05 04:58:52.480742+00:00', '2027-01-05 04:58:52.482182+00:00'),
(11, '01a2e436-f501-748a-ba95-bae96a7fd604', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a387d', '2027-01-05 04:58:56.641644+00:00', '2027-01-05 04:58:56.642890+00:00'),
(12, '01a2e436-f504-72b4-880b-5dc0d3fcc25e', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a397d', '2027-01-05 04:58:56.644161+00:00', '2027-01-05 04:58:56.645566+00:00'),
(13, '01a2e436-f506-7529-9585-7f33410fd007', 'order.placed', 1, 'order', '12', '12', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a31327d', '2027-01-05 04:58:56.646578+00:00', '2027-01-05 04:58:56.647975+00:00'),
(14, '01a2e436-f511-72ba-8173-e0b548c235be', 'shop.bill', 1, NULL, NULL, NULL, '', 'celery', NULL, '{"amqpProperties":"{\"content_encoding\":\"utf-8\",\"priority\":5,\"reply_to\":\"8c92d800-7078-3c93-a81f-63a553b2ce22\",\"headers\":{\"lang\":\"py\",\"task\":\"shop.bill\",\"id\":\"bill-1\",\"shadow\":null,\"eta\":null,\"expires\":null,\"group\":null,\"group_index\":null,\"retries\":0,\"timelimit\":[null,null],\"root_id\":\"bill-1\",\"parent_id\":null,\"argsrepr\":\"(''the \\\"first\\\" 订单'',)\",\"kwargsrepr\":\"{}\",\"origin\":\"gen12369@vm\",\"ignore_result\":null,\"replaced_task_nesting\":0,\"stamped_headers\":null,\"stamps\":{}}}","correlation_id":"bill-1","celeryQueue":"celery"}', 'application/json', '\x5b5b22746865205c2266697273745c22205c75386261325c7535333535225d2c207b7d2c207b2263616c6c6261636b73223a206e756c6c2c20226572726261636b73223a206e756c6c2c2022636861696e223a206e756c6c2c202263686f7264223a206e756c6c7d5d', '2027-01-05 04:58:56.667784+00:00', '2027-01-05 04:58:56.672514+00:00'),
(15, '01a2e436-f520-7287-98da-7a472c68b148', 'shop.mail', 1, NULL, NULL, NULL, 'news', 'mail', NULL, '{"amqpProperties":"{\"content_encoding\":\"utf-8\",\"reply_to\":\"8c92d800-7078-3c93-a81f-63a553b2ce22\",\"headers\":{\"lang\":\"py\",\"task\":\"shop.mail\",\"id\":\"mail-2\",\"shadow\":null,\"eta\":null,\"expires\":null,\"group\":null,\"group_index\":null,\"retries\":0,\"timelimit\":[null,null],\"root_id\":\"mail-2\",\"parent_id\":null,\"argsrepr\":\"(2,)\",\"kwargsrepr\":\"{}\",\"origin\":\"gen12369@vm\",\"ignore_result\":null,\"replaced_task_nesting\":0,\"stamped_headers\":null,\"stamps\":{}}}","correlation_id":"mail-2","celeryQueue":"mail"}', 'application/json', '\x5b5b325d2c207b7d2c207b2263616c6c6261636b73223a206e756c6c2c20226572726261636b73223a206e756c6c2c2022636861696e223a206e756c6c2c202263686f7264223a206e756c6c7d5d', '2027-01-05 04:58:56.673165+00:00', '2027-01-05 04:58:56.673394+00:00'),
(16, '6f11b107-1c36-4142-a257-d27e02d99308', 'ship', 1, NULL, NULL, NULL, '', 'shipping', NULL, NULL, 'application/json', '\x7b2271756575655f6e616d65223a227368697070696e67222c226163746f725f6e616d65223a2273686970222c2261726773223a5b335d2c226b7761726773223a7b7d2c226f7074696f6e73223a7b7d2c226d6573736167655f6964223a2236663131623130372d316333362d343134322d613235372d643237653032643939333038222c226d6573736167655f74696d657374616d70223a313739393132353133363637337d', '2027-01-05 04:58:56.673598+00:00', '2027-01-05 04:58:56.675774+00:00');
SELECT setval(pg_get_serial_sequence('pillarbox_event', 'id'), MAX(id)) FROM pillarbox_event;
DELETE FROM pillarbox_hold;
INSERT INTO pillarbox_hold VALUES
(10, 334477765055357002, 126497359735365774, 'dead', 9, NULL, '2027-01-05 04:58:54.244987+00:00', 'orders', 'permanent: the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.', NULL);
DELETE FROM pillarbox_inbox_consumer;
INSERT INTO pillarbox_inbox_consumer VALUES
('stock', 'vm-12673-7de978', '2027-01-05 04:58:56.214375+00:00', '{"broker":"database","sources":["orders"],"event_types":["order.placed"],"all_atomic":true,"any_atomic":true,"may_drop":false,"uptime":2.2858763570000065,"stopped":true,"interval":null,"paused":false,"problem":"","problem_seconds":0.28279086899999584,"rate":3.4997518459393984,"retried":1,"duplicates":0,"buffered":0,"lag":0.0,"handling":"","handling_source":"","handling_seconds":0.0,"time_limited":null,"handler_timeout":null,"workers":null,"max_parked":100000,"max_parked_bytes":1073741824,"since_applied":1.2431244050000032,"history":[[56,6,1]],"queues":{},"competing":false,"dropped_types":{},"ignored":[]}'),
('billing', 'vm-12673-77d704', '2027-01-05 04:58:56.264915+00:00', '{"broker":"database","sources":["orders"],"event_types":["order.placed"],"all_atomic":false,"any_atomic":false,"may_drop":false,"uptime":2.3354625050000095,"stopped":true,"interval":null,"paused":false,"problem":"","problem_seconds":0.04979905499999404,"rate":3.4254457020280733,"retried":0,"duplicates":0,"buffered":0,"lag":0.0,"handling":"","handling_source":"","handling_seconds":0.0,"time_limited":null,"handler_timeout":null,"workers":null,"max_parked":100000,"max_parked_bytes":1073741824,"since_applied":1.2929234599999972,"history":[[56,6,1]],"queues":{},"competing":false,"dropped_types":{},"ignored":[]}');
DELETE FROM pillarbox_inbox_effect;
INSERT INTO pillarbox_inbox_effect VALUES
('33b4ab19-f650-5bc3-894f-296f38971cca', 'billing', '01a2e436-e494-73ab-bc77-19ac11d44733', 'charge', 'done', 1, '3ac87c711167053edb5aa78f56b098b7', '2027-01-05 04:58:54.326330+00:00', '2027-01-05 04:58:54.345916+00:00', '{"charge":0}', NULL, NULL),
('c626405f-3c68-5e38-bade-69a85708d87a', 'billing', '01a2e436-e4ae-73b1-80ea-4daa761bde19', 'charge', 'done', 1, '9e497af6828b33e9a47e6ebb25743ee9', '2027-01-05 04:58:54.321876+00:00', '2027-01-05 04:58:54.362784+00:00', '{"charge":1}', NULL, NULL),
('c498c320-5951-5b90-93c8-8458bb9b9d2f', 'billing', '01a2e436-e4b0-7629-a50d-a8150fb2c3b4', 'charge', 'done', 1, 'f25f5725c8fda67321c4f33c75ce6dad', '2027-01-05 04:58:54.370391+00:00', '2027-01-05 04:58:54.379654+00:00', '{"charge":2}', NULL, NULL),
('f248bc84-2d5e-5864-9ae2-cfdbefc0e79d', 'billing', '01a2e436-e4b2-7141-854a-3807aa8c5495', 'charge', 'done', 1, '3e6d168d4ab00fcc34038e34ad0adbbf', '2027-01-05 04:58:54.380714+00:00', '2027-01-05 04:58:54.382389+00:00', '{"charge":3}', NULL, NULL),
('71ff0f11-cfdc-5143-b065-03b0c1b6e137', 'billing', '01a2e436-e4b2-7141-854a-3807aa8c54e7', 'charge', 'done', 1, '284310c92e02a18a72ae6791f1cb9bb7', '2027-01-05 04:58:54.390364+00:00', '2027-01-05 04:58:54.391532+00:00', '{"charge":4}', NULL, NULL),
('9be0919b-f7c7-5893-bd8e-1122ef62d813', 'billing', '01a2e436-e4b4-70d2-83ca-bd76757b5b50', 'charge', 'done', 1, 'd9c7b9e35c8e0f4325ed71ef11473e9e', '2027-01-05 04:58:54.397322+00:00', '2027-01-05 04:58:54.408872+00:00', '{"charge":5}', NULL, NULL),
('46cb7b61-e4dd-545c-908a-7ae1ffadc536', 'billing', '01a2e436-e4b7-7550-995d-0b2ea05ff3e4', 'charge', 'done', 1, 'ee07a28d1654522882392cb92be63c3c', '2027-01-05 04:58:54.439436+00:00', '2027-01-05 04:58:54.447386+00:00', '{"charge":7}', NULL, NULL);
DELETE FROM pillarbox_inbox_event;
INSERT INTO pillarbox_inbox_event VALUES
('stock', '01a2e436-e494-73ab-bc77-19ac11d44733', '2027-01-05 04:58:54.323820+00:00'),
('stock', '01a2e436-e4b0-7629-a50d-a8150fb2c3b4', '2027-01-05 04:58:54.326583+00:00'),
('stock', '01a2e436-e4ae-73b1-80ea-4daa761bde19', '2027-01-05 04:58:54.335540+00:00'),
('stock', '01a2e436-e4b4-70d2-83ca-bd76757b5b50', '2027-01-05 04:58:54.346614+00:00'),
('stock', '01a2e436-e4b2-7141-854a-3807aa8c54e7', '2027-01-05 04:58:54.351512+00:00'),
('billing', '01a2e436-e494-73ab-bc77-19ac11d44733', '2027-01-05 04:58:54.352867+00:00'),
('stock', '01a2e436-e4b7-7550-995d-0b2ea05ff3e4', '2027-01-05 04:58:54.376674+00:00'),
('billing', '01a2e436-e4ae-73b1-80ea-4daa761bde19', '2027-01-05 04:58:54.384262+00:00'),
('billing', '01a2e436-e4b0-7629-a50d-a8150fb2c3b4', '2027-01-05 04:58:54.393625+00:00'),
('billing', '01a2e436-e4b2-7141-854a-3807aa8c54e7', '2027-01-05 04:58:54.432547+00:00'),
('billing', '01a2e436-e4b4-70d2-83ca-bd76757b5b50', '2027-01-05 04:58:54.432578+00:00'),
('billing', '01a2e436-e4b7-7550-995d-0b2ea05ff3e4', '2027-01-05 04:58:54.449972+00:00');
DELETE FROM pillarbox_inbox_event_type;
INSERT INTO pillarbox_inbox_event_type VALUES
('stock', 'order.placed', true, NULL),
('billing', 'order.placed', true, NULL);
DELETE FROM pillarbox_inbox_hold;
INSERT INTO pillarbox_inbox_hold VALUES
(388781298511857742, 'stock', 'orders', '2027-01-05 04:58:55.795448+00:00', '2027-01-05 04:58:54.370893+00:00', '', 0, NULL, true, '2027-01-05 04:58:54.370893+00:00'),
(388781298511857742, 'billing', 'orders', NULL, '2027-01-05 04:58:54.408127+00:00', '', 0, NULL, false, '2027-01-05 04:58:54.408127+00:00');
DELETE FROM pillarbox_inbox_parked;
INSERT INTO pillarbox_inbox_parked VALUES
(388781298511857742, 'stock', 1, '01a2e436-e4b2-7141-854a-3807aa8c5495', 'RETRY', '2027-01-05 04:58:54.379439+00:00', 217, 'orders', '3/1', 'order.placed', 'order', '0', 1, '2027-01-05 04:58:54.379439+00:00', NULL, 'KeyError: ''total''', 'Traceback (most recent call last):
  File "/srv/shop/store.py", line 42, in reserve
    fail_for_order_3(event)
  File "/srv/shop/store.py", line 36, in fail_for_order_3
    raise KeyError("total")
KeyError: ''total''', NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2e436-e4b2-7141-854a-3807aa8c5495","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:58:52.466193Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', '\x7b226e223a337d'),
(388781298511857742, 'stock', 2, '01a2e436-e4b6-70d5-9932-783e5668bdcc', 'HELD', '2027-01-05 04:58:54.379587+00:00', 217, 'orders', '3/2', 'order.placed', 'order', '0', 0, NULL, NULL, '', '', NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2e436-e4b6-70d5-9932-783e5668bdcc","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:58:52.470075Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', '\x7b226e223a367d'),
(388781298511857742, 'billing', 1, '01a2e436-e4b2-7141-854a-3807aa8c5495', 'DEAD', '2027-01-05 04:58:54.410444+00:00', 217, 'orders', '3/1', 'order.placed', 'order', '0', 1, '2027-01-05 04:58:54.410444+00:00', NULL, 'KeyError: ''total''', 'Traceback (most recent call last):
  File "/srv/shop/store.py", line 48, in pay
    fail_for_order_3(event)
  File "/srv/shop/store.py", line 36, in fail_for_order_3
    raise KeyError("total")
KeyError: ''total''', NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2e436-e4b2-7141-854a-3807aa8c5495","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:58:52.466193Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', '\x7b226e223a337d'),
(388781298511857742, 'billing', 2, '01a2e436-e4b6-70d5-9932-783e5668bdcc', 'HELD', '2027-01-05 04:58:54.410469+00:00', 217, 'orders', '3/2', 'order.placed', 'order', '0', 0, NULL, NULL, '', '', NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2e436-e4b6-70d5-9932-783e5668bdcc","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:58:52.470075Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', '\x7b226e223a367d');
DELETE FROM pillarbox_inbox_pruning;
INSERT INTO pillarbox_inbox_pruning VALUES
('stock', '2027-01-05 04:58:56.166664+00:00', '', '2027-01-05 04:58:56.167405+00:00', ''),
('billing', '2027-01-05 04:58:56.204139+00:00', '', '2027-01-05 04:58:56.204747+00:00', '');
DELETE FROM pillarbox_inbox_revision;
INSERT INTO pillarbox_inbox_revision VALUES
(1);
DELETE FROM pillarbox_meta;
INSERT INTO pillarbox_meta VALUES
(1, 1, 16, 'sha256-60', 'polling');
DELETE FROM pillarbox_parked;
INSERT INTO pillarbox_parked VALUES
(10, 334477765055357002, 9, 0, 'DEAD', NULL, 1, 'rejected', 'permanent: the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.', '2027-01-05 04:58:54.246180+00:00', 0, 126497359735365774),
(10, 334477765055357002, 10, 0, 'HELD', NULL, 0, NULL, 'held: waiting for event row 9, which has the same key', '2027-01-05 04:58:54.246283+00:00', 0, 126497359735365774),
(1, 483324709114861553, 13, 0, 'SCHEDULED', '2100-01-01 00:00:00+00:00', 0, NULL, '', '2027-01-05 04:58:56.648017+00:00', 0, 126497359735365774);
DELETE FROM pillarbox_partition;
INSERT INTO pillarbox_partition VALUES
(4, '', 2, 277557084214894213, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(5, '', 2, 4593236454888491631, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(6, '', 2, 3159560554409328960, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(7, '', 2, 1870729451958239717, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(8, '', 2, 1226941709448020221, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(9, '', 2, 2044583503132380344, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(10, '', 2, 2265247637520482805, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(11, '', 2, 2257323872191454812, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(12, '', 2, 3470481303646262014, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(13, '', 2, 3042584199686352505, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(14, '', 2, 3873164414499674742, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(15, '', 2, 232077477997964455, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(0, '', 2, 4370239745001466558, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(1, '', 2, 1433621057504167717, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(2, '', 2, 1276653330127645504, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(3, '', 2, 2715006822924953999, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0);
DELETE FROM pillarbox_ready;
INSERT INTO pillarbox_ready VALUES
(14, 11, 0, 956792697637953902, 0, 0),
(3, 12, 0, 432009897232336627, 0, 0),
(7, 14, 0, 15513071528620455, 0, 0),
(1, 15, 0, 1017274106861153233, 0, 0),
(2, 16, 0, 534291939408399682, 0, 0);
DELETE FROM pillarbox_receipt;
INSERT INTO pillarbox_receipt VALUES
(1, 0, '2027-01-05 04:58:54.247542+00:00', 'vm-12673-978f1324eb', 1, 3, 0),
(4, 0, '2027-01-05 04:58:54.247629+00:00', 'vm-12673-978f1324eb', 1, 3, 1),
(7, 0, '2027-01-05 04:58:54.247632+00:00', 'vm-12673-978f1324eb', 1, 3, 2),
(2, 0, '2027-01-05 04:58:54.247633+00:00', 'vm-12673-978f1324eb', 1, 14, 0),
(3, 0, '2027-01-05 04:58:54.247634+00:00', 'vm-12673-978f1324eb', 1, 14, 1),
(5, 0, '2027-01-05 04:58:54.247635+00:00', 'vm-12673-978f1324eb', 1, 14, 2),
(6, 0, '2027-01-05 04:58:54.247636+00:00', 'vm-12673-978f1324eb', 1, 14, 3),
(8, 0, '2027-01-05 04:58:54.247637+00:00', 'vm-12673-978f1324eb', 1, 14, 4);
DELETE FROM pillarbox_revision;
INSERT INTO pillarbox_revision VALUES
(1);
DELETE FROM pillarbox_state;
INSERT INTO pillarbox_state VALUES
(1, 'database', '[]', 'the outbox''s database', '', '', '[]', NULL, NULL, NULL, 604800.0, '', NULL, NULL, NULL, NULL);
DELETE FROM pillarbox_stats;
INSERT INTO pillarbox_stats VALUES
('2027-01-05 04:58:00+00:00', 'orders', 0, 0, 8, 1);
DELETE FROM reserved;
INSERT INTO reserved VALUES
(0),
(2),
(1),
(5),
(4),
(7);
COMMIT;
