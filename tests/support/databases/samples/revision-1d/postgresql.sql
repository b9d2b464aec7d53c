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
(9, 0, '2027-01-05 04:59:11.873214+00:00', 'vm-14071-2bdd332bed', 'rejected', 'the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.');
DELETE FROM pillarbox_broker_message;
INSERT INTO pillarbox_broker_message VALUES
(4, 0, '"0"', '{"id":"01a2e437-2dc3-741e-8fc4-75ea1e55740e","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:11.171722Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', '\x7b226e223a307d', '2027-01-05 04:59:11.870687+00:00'),
(4, 1, '"0"', '{"id":"01a2e437-2dce-77e6-bcc5-8ef2c29c7321","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:11.182633Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', '\x7b226e223a337d', '2027-01-05 04:59:11.870687+00:00'),
(4, 2, '"0"', '{"id":"01a2e437-2dd0-7205-a6a8-0388aeea5802","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:11.184595Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', '\x7b226e223a367d', '2027-01-05 04:59:11.870687+00:00'),
(15, 0, '"1"', '{"id":"01a2e437-2dcd-71bc-8b67-7b179ed498ee","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:11.181208Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', '\x7b226e223a317d', '2027-01-05 04:59:11.870687+00:00'),
(15, 1, '"2"', '{"id":"01a2e437-2dcd-71bc-8b67-7b179ed49908","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:11.182003Z","contentType":"application/json","aggregateType":"order","aggregateId":"2"}', '\x7b226e223a327d', '2027-01-05 04:59:11.870687+00:00'),
(15, 2, '"1"', '{"id":"01a2e437-2dcf-72d6-81d4-0eee175f8f3e","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:11.183319Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', '\x7b226e223a347d', '2027-01-05 04:59:11.870687+00:00'),
(15, 3, '"2"', '{"id":"01a2e437-2dcf-72d6-81d4-0eee175f8fdd","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:11.183944Z","contentType":"application/json","aggregateType":"order","aggregateId":"2"}', '\x7b226e223a357d', '2027-01-05 04:59:11.870687+00:00'),
(15, 4, '"1"', '{"id":"01a2e437-2dd1-77d5-9fc7-4457e5cc6fe0","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:11.185129Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', '\x7b226e223a377d', '2027-01-05 04:59:11.870687+00:00');
DELETE FROM pillarbox_broker_offset;
INSERT INTO pillarbox_broker_offset VALUES
(1, 'stock', 0, '8e9794807ee3b336400af335'),
(2, 'stock', 0, '8e9794807ee3b336400af335'),
(3, 'stock', 0, '8e9794807ee3b336400af335'),
(5, 'stock', 0, '8e9794807ee3b336400af335'),
(6, 'stock', 0, '8e9794807ee3b336400af335'),
(7, 'stock', 0, '8e9794807ee3b336400af335'),
(8, 'stock', 0, '8e9794807ee3b336400af335'),
(9, 'stock', 0, '8e9794807ee3b336400af335'),
(10, 'stock', 0, '8e9794807ee3b336400af335'),
(11, 'stock', 0, '8e9794807ee3b336400af335'),
(12, 'stock', 0, '8e9794807ee3b336400af335'),
(13, 'stock', 0, '8e9794807ee3b336400af335'),
(14, 'stock', 0, '8e9794807ee3b336400af335'),
(16, 'stock', 0, '8e9794807ee3b336400af335'),
(1, 'billing', 0, 'e62ce110c86b58e9e1a1c48d'),
(2, 'billing', 0, 'e62ce110c86b58e9e1a1c48d'),
(3, 'billing', 0, 'e62ce110c86b58e9e1a1c48d'),
(5, 'billing', 0, 'e62ce110c86b58e9e1a1c48d'),
(6, 'billing', 0, 'e62ce110c86b58e9e1a1c48d'),
(7, 'billing', 0, 'e62ce110c86b58e9e1a1c48d'),
(8, 'billing', 0, 'e62ce110c86b58e9e1a1c48d'),
(9, 'billing', 0, 'e62ce110c86b58e9e1a1c48d'),
(10, 'billing', 0, 'e62ce110c86b58e9e1a1c48d'),
(11, 'billing', 0, 'e62ce110c86b58e9e1a1c48d'),
(12, 'billing', 0, 'e62ce110c86b58e9e1a1c48d'),
(13, 'billing', 0, 'e62ce110c86b58e9e1a1c48d'),
(14, 'billing', 0, 'e62ce110c86b58e9e1a1c48d'),
(16, 'billing', 0, 'e62ce110c86b58e9e1a1c48d'),
(4, 'stock', 3, '8e9794807ee3b336400af335'),
(15, 'stock', 5, '8e9794807ee3b336400af335'),
(4, 'billing', 3, 'e62ce110c86b58e9e1a1c48d'),
(15, 'billing', 5, 'e62ce110c86b58e9e1a1c48d');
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
(1, '01a2e437-2dc3-741e-8fc4-75ea1e55740e', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a307d', '2027-01-05 04:59:11.171722+00:00', '2027-01-05 04:59:11.180359+00:00'),
(2, '01a2e437-2dcd-71bc-8b67-7b179ed498ee', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a317d', '2027-01-05 04:59:11.181208+00:00', '2027-01-05 04:59:11.181693+00:00'),
(3, '01a2e437-2dcd-71bc-8b67-7b179ed49908', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a327d', '2027-01-05 04:59:11.182003+00:00', '2027-01-05 04:59:11.182359+00:00'),
(4, '01a2e437-2dce-77e6-bcc5-8ef2c29c7321', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a337d', '2027-01-05 04:59:11.182633+00:00', '2027-01-05 04:59:11.182977+00:00'),
(5, '01a2e437-2dcf-72d6-81d4-0eee175f8f3e', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a347d', '2027-01-05 04:59:11.183319+00:00', '2027-01-05 04:59:11.183664+00:00'),
(6, '01a2e437-2dcf-72d6-81d4-0eee175f8fdd', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a357d', '2027-01-05 04:59:11.183944+00:00', '2027-01-05 04:59:11.184338+00:00'),
(7, '01a2e437-2dd0-7205-a6a8-0388aeea5802', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a367d', '2027-01-05 04:59:11.184595+00:00', '2027-01-05 04:59:11.184859+00:00'),
(8, '01a2e437-2dd1-77d5-9fc7-4457e5cc6fe0', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a377d', '2027-01-05 04:59:11.185129+00:00', '2027-01-05 04:59:11.185405+00:00'),
(9, '01a2e437-2dd1-77d5-9fc7-4457e5cc70a4', 'order.placed', 1, 'order', '10', '10', 'orders', NULL, NULL, '{', 'application/json', '\x7b226e223a31307d', '2027-01-05 04:59:11.185650+00:00', '2027-01-05 04:59:11.185879+00:00'),
(10, '01a2e437-2dd2-7205-a966-3c4a52ec5a69', 'order.placed', 1, 'order', '10', '10', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a31317d', '2027-01-05 04:59:11.186575+00:00', '2027-01-05 04:59:11.186961+00:00'),
(11, '01a2e437-385d-70f5-aeaf-7f99893ab4f9', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a387d', '2027-01-05 04:59:13.885792+00:00', '2027-01-05 04:59:13.886749+00:00'),
(12, '01a2e437-385f-7442-9ef5-9a14ec965de2', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a397d', '2027-01-05 04:59:13.887424+00:00', '2027-01-05 04:59:13.887695+00:00'),
(13, '01a2e437-385f-7442-9ef5-9a14ec965e81', 'order.placed', 1, 'order', '12', '12', 'orders', NULL, NULL, NULL, 'application/json', '\x7b226e223a31327d', '2027-01-05 04:59:13.887985+00:00', '2027-01-05 04:59:13.888882+00:00'),
(14, '01a2e437-3866-7110-869d-4bacad253657', 'shop.bill', 1, NULL, NULL, NULL, '', 'celery', NULL, '{"amqpProperties":"{\"content_encoding\":\"utf-8\",\"priority\":5,\"reply_to\":\"bd27fb2c-d7b9-32a9-b977-4dcf81aced70\",\"headers\":{\"lang\":\"py\",\"task\":\"shop.bill\",\"id\":\"bill-1\",\"shadow\":null,\"eta\":null,\"expires\":null,\"group\":null,\"group_index\":null,\"retries\":0,\"timelimit\":[null,null],\"root_id\":\"bill-1\",\"parent_id\":null,\"argsrepr\":\"(''the \\\"first\\\" 订单'',)\",\"kwargsrepr\":\"{}\",\"origin\":\"gen14066@vm\",\"ignore_result\":null,\"replaced_task_nesting\":0,\"stamped_headers\":null,\"stamps\":{}}}","correlation_id":"bill-1","celeryQueue":"celery"}', 'application/json', '\x5b5b22746865205c2266697273745c22205c75386261325c7535333535225d2c207b7d2c207b2263616c6c6261636b73223a206e756c6c2c20226572726261636b73223a206e756c6c2c2022636861696e223a206e756c6c2c202263686f7264223a206e756c6c7d5d', '2027-01-05 04:59:13.902604+00:00', '2027-01-05 04:59:13.905257+00:00'),
(15, '01a2e437-3871-70bc-a30d-8654f70636ec', 'shop.mail', 1, NULL, NULL, NULL, 'news', 'mail', NULL, '{"amqpProperties":"{\"content_encoding\":\"utf-8\",\"reply_to\":\"bd27fb2c-d7b9-32a9-b977-4dcf81aced70\",\"headers\":{\"lang\":\"py\",\"task\":\"shop.mail\",\"id\":\"mail-2\",\"shadow\":null,\"eta\":null,\"expires\":null,\"group\":null,\"group_index\":null,\"retries\":0,\"timelimit\":[null,null],\"root_id\":\"mail-2\",\"parent_id\":null,\"argsrepr\":\"(2,)\",\"kwargsrepr\":\"{}\",\"origin\":\"gen14066@vm\",\"ignore_result\":null,\"replaced_task_nesting\":0,\"stamped_headers\":null,\"stamps\":{}}}","correlation_id":"mail-2","celeryQueue":"mail"}', 'application/json', '\x5b5b325d2c207b7d2c207b2263616c6c6261636b73223a206e756c6c2c20226572726261636b73223a206e756c6c2c2022636861696e223a206e756c6c2c202263686f7264223a206e756c6c7d5d', '2027-01-05 04:59:13.905676+00:00', '2027-01-05 04:59:13.905834+00:00'),
(16, 'c5c7cd6d-e260-437a-8bf4-af8627cae823', 'ship', 1, NULL, NULL, NULL, '', 'shipping', NULL, NULL, 'application/json', '\x7b2271756575655f6e616d65223a227368697070696e67222c226163746f725f6e616d65223a2273686970222c2261726773223a5b335d2c226b7761726773223a7b7d2c226f7074696f6e73223a7b7d2c226d6573736167655f6964223a2263356337636436642d653236302d343337612d386266342d616638363237636165383233222c226d6573736167655f74696d657374616d70223a313739393132353135333930357d', '2027-01-05 04:59:13.906010+00:00', '2027-01-05 04:59:13.908198+00:00');
SELECT setval(pg_get_serial_sequence('pillarbox_event', 'id'), MAX(id)) FROM pillarbox_event;
DELETE FROM pillarbox_hold;
INSERT INTO pillarbox_hold VALUES
(10, 334477765055357002, 126497359735365774, 'dead', 9, NULL, '2027-01-05 04:59:11.874506+00:00', 'orders', 'permanent: the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.', NULL);
DELETE FROM pillarbox_inbox_consumer;
INSERT INTO pillarbox_inbox_consumer VALUES
('stock', 'vm-14071-6eb7f0', '2027-01-05 04:59:13.666301+00:00', '{"broker":"database","sources":["orders"],"unused_sources":[],"event_types":["order.placed"],"all_atomic":true,"any_atomic":true,"may_drop":false,"borrows_without_transaction":false,"uptime":1.9287457170000835,"stopped":true,"interval":null,"paused":false,"problem":"","problem_seconds":0.901243910000062,"rate":3.110829979875331,"retried":1,"duplicates":0,"buffered":0,"lag":0.0,"handling":"","handling_source":"","handling_seconds":0.0,"time_limited":null,"handler_timeout":null,"workers":null,"free_workers":0,"max_parked":100000,"max_parked_bytes":1073741824,"since_applied":0.901243910000062,"history":[[13,6,1]],"queues":{},"competing":false,"dropped_types":{},"ignored":[]}'),
('billing', 'vm-14071-4c8a37', '2027-01-05 04:59:13.672636+00:00', '{"broker":"database","sources":["orders"],"unused_sources":[],"event_types":["order.placed"],"all_atomic":false,"any_atomic":false,"may_drop":false,"borrows_without_transaction":false,"uptime":1.9322083010000597,"stopped":true,"interval":null,"paused":false,"problem":"","problem_seconds":0.005148879999978817,"rate":3.1052552651256904,"retried":0,"duplicates":0,"buffered":0,"lag":0.0,"handling":"","handling_source":"","handling_seconds":0.0,"time_limited":null,"handler_timeout":null,"workers":null,"free_workers":0,"max_parked":100000,"max_parked_bytes":1073741824,"since_applied":0.9063927900000408,"history":[[13,6,1]],"queues":{},"competing":false,"dropped_types":{},"ignored":[]}');
DELETE FROM pillarbox_inbox_effect;
INSERT INTO pillarbox_inbox_effect VALUES
('d2d8444d-b3e4-5d72-8418-70d852605a01', 'billing', '01a2e437-2dcd-71bc-8b67-7b179ed498ee', 'charge', 'done', 1, 'eb8b8ca534abf7ccb77375ee0fee5451', '2027-01-05 04:59:11.904829+00:00', '2027-01-05 04:59:11.914241+00:00', '{"charge":1}', NULL, NULL),
('453337f6-2962-5674-9fbf-2ffd197c46d5', 'billing', '01a2e437-2dc3-741e-8fc4-75ea1e55740e', 'charge', 'done', 1, 'fffdef4e8bda20c3dcee0b5d5a4b5bfe', '2027-01-05 04:59:11.906800+00:00', '2027-01-05 04:59:11.916752+00:00', '{"charge":0}', NULL, NULL),
('fd6eae1d-dd0b-567e-9dfc-2e56a0500377', 'billing', '01a2e437-2dcd-71bc-8b67-7b179ed49908', 'charge', 'done', 1, 'ca65e671824144c795246b5a4fa73570', '2027-01-05 04:59:11.911703+00:00', '2027-01-05 04:59:11.919354+00:00', '{"charge":2}', NULL, NULL),
('8b33d6d6-117e-50a0-9bc1-e1c660f92fb9', 'billing', '01a2e437-2dcf-72d6-81d4-0eee175f8f3e', 'charge', 'done', 1, 'b598129622484d663702fa1194ae7dd6', '2027-01-05 04:59:11.929463+00:00', '2027-01-05 04:59:11.936430+00:00', '{"charge":4}', NULL, NULL),
('d2cb3695-270d-569a-9b18-1b8ca4c9b352', 'billing', '01a2e437-2dce-77e6-bcc5-8ef2c29c7321', 'charge', 'done', 1, '641858800e7b641342fa3eb9a4040261', '2027-01-05 04:59:11.931644+00:00', '2027-01-05 04:59:11.943546+00:00', '{"charge":3}', NULL, NULL),
('afe0abae-6dd7-5bc2-a8a1-efa3e055bd00', 'billing', '01a2e437-2dcf-72d6-81d4-0eee175f8fdd', 'charge', 'done', 1, '37d4ee455a434bf2180463607e6d2566', '2027-01-05 04:59:11.933183+00:00', '2027-01-05 04:59:11.945351+00:00', '{"charge":5}', NULL, NULL),
('0b022f26-ddcc-5410-a555-b495781fa7a7', 'billing', '01a2e437-2dd1-77d5-9fc7-4457e5cc6fe0', 'charge', 'done', 1, '57784fa2d0b7079458f7b2fa85983052', '2027-01-05 04:59:11.952903+00:00', '2027-01-05 04:59:11.953985+00:00', '{"charge":7}', NULL, NULL);
DELETE FROM pillarbox_inbox_event;
INSERT INTO pillarbox_inbox_event VALUES
('stock', '01a2e437-2dc3-741e-8fc4-75ea1e55740e', '2027-01-05 04:59:11.913878+00:00'),
('stock', '01a2e437-2dcd-71bc-8b67-7b179ed498ee', '2027-01-05 04:59:11.917768+00:00'),
('stock', '01a2e437-2dcd-71bc-8b67-7b179ed49908', '2027-01-05 04:59:11.920550+00:00'),
('billing', '01a2e437-2dc3-741e-8fc4-75ea1e55740e', '2027-01-05 04:59:11.921294+00:00'),
('billing', '01a2e437-2dcd-71bc-8b67-7b179ed498ee', '2027-01-05 04:59:11.921339+00:00'),
('billing', '01a2e437-2dcd-71bc-8b67-7b179ed49908', '2027-01-05 04:59:11.923386+00:00'),
('stock', '01a2e437-2dcf-72d6-81d4-0eee175f8f3e', '2027-01-05 04:59:11.924677+00:00'),
('stock', '01a2e437-2dcf-72d6-81d4-0eee175f8fdd', '2027-01-05 04:59:11.927888+00:00'),
('stock', '01a2e437-2dd1-77d5-9fc7-4457e5cc6fe0', '2027-01-05 04:59:11.935673+00:00'),
('billing', '01a2e437-2dcf-72d6-81d4-0eee175f8f3e', '2027-01-05 04:59:11.950603+00:00'),
('billing', '01a2e437-2dcf-72d6-81d4-0eee175f8fdd', '2027-01-05 04:59:11.950626+00:00'),
('billing', '01a2e437-2dd1-77d5-9fc7-4457e5cc6fe0', '2027-01-05 04:59:11.957664+00:00');
DELETE FROM pillarbox_inbox_event_type;
INSERT INTO pillarbox_inbox_event_type VALUES
('stock', 'order.placed', true, NULL),
('billing', 'order.placed', true, NULL);
DELETE FROM pillarbox_inbox_hold;
INSERT INTO pillarbox_inbox_hold VALUES
(388781298511857742, 'stock', 'orders', '2027-01-05 04:59:13.521169+00:00', '2027-01-05 04:59:11.948376+00:00', '', 0, NULL, true, false, '2027-01-05 04:59:11.948376+00:00'),
(388781298511857742, 'billing', 'orders', NULL, '2027-01-05 04:59:11.953970+00:00', '', 0, NULL, false, false, '2027-01-05 04:59:11.953970+00:00');
DELETE FROM pillarbox_inbox_parked;
INSERT INTO pillarbox_inbox_parked VALUES
(388781298511857742, 'stock', 1, '01a2e437-2dce-77e6-bcc5-8ef2c29c7321', 'RETRY', '2027-01-05 04:59:11.949542+00:00', 217, 'orders', '3/1', 'order.placed', 'order', '0', 1, '2027-01-05 04:59:11.949543+00:00', NULL, 'KeyError: ''total''', 'Traceback (most recent call last):
  File "/srv/shop/store.py", line 42, in reserve
    fail_for_order_3(event)
  File "/srv/shop/store.py", line 36, in fail_for_order_3
    raise KeyError("total")
KeyError: ''total''', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2e437-2dce-77e6-bcc5-8ef2c29c7321","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:11.182633Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', '\x7b226e223a337d'),
(388781298511857742, 'stock', 2, '01a2e437-2dd0-7205-a6a8-0388aeea5802', 'HELD', '2027-01-05 04:59:11.949646+00:00', 217, 'orders', '3/2', 'order.placed', 'order', '0', 0, NULL, NULL, '', '', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2e437-2dd0-7205-a6a8-0388aeea5802","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:11.184595Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', '\x7b226e223a367d'),
(388781298511857742, 'billing', 1, '01a2e437-2dce-77e6-bcc5-8ef2c29c7321', 'DEAD', '2027-01-05 04:59:11.955302+00:00', 217, 'orders', '3/1', 'order.placed', 'order', '0', 1, '2027-01-05 04:59:11.955302+00:00', NULL, 'KeyError: ''total''', 'Traceback (most recent call last):
  File "/srv/shop/store.py", line 48, in pay
    fail_for_order_3(event)
  File "/srv/shop/store.py", line 36, in fail_for_order_3
    raise KeyError("total")
KeyError: ''total''', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2e437-2dce-77e6-bcc5-8ef2c29c7321","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:11.182633Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', '\x7b226e223a337d'),
(388781298511857742, 'billing', 2, '01a2e437-2dd0-7205-a6a8-0388aeea5802', 'HELD', '2027-01-05 04:59:11.955321+00:00', 217, 'orders', '3/2', 'order.placed', 'order', '0', 0, NULL, NULL, '', '', NULL, NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2e437-2dd0-7205-a6a8-0388aeea5802","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:59:11.184595Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', '\x7b226e223a367d');
DELETE FROM pillarbox_inbox_pruning;
INSERT INTO pillarbox_inbox_pruning VALUES
('stock', '2027-01-05 04:59:13.622953+00:00', '', '2027-01-05 04:59:13.623596+00:00', ''),
('billing', '2027-01-05 04:59:13.634589+00:00', '', '2027-01-05 04:59:13.634943+00:00', '');
DELETE FROM pillarbox_inbox_revision;
INSERT INTO pillarbox_inbox_revision VALUES
(1);
DELETE FROM pillarbox_meta;
INSERT INTO pillarbox_meta VALUES
(1, 1, 16, 'sha256-60', 'polling');
DELETE FROM pillarbox_parked;
INSERT INTO pillarbox_parked VALUES
(10, 334477765055357002, 9, 0, 'DEAD', NULL, 1, 'rejected', 'permanent: the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.', '2027-01-05 04:59:11.876230+00:00', 0, 126497359735365774),
(10, 334477765055357002, 10, 0, 'HELD', NULL, 0, NULL, 'held: waiting for event row 9, which has the same key', '2027-01-05 04:59:11.876320+00:00', 0, 126497359735365774),
(1, 483324709114861553, 13, 0, 'SCHEDULED', '2100-01-01 00:00:00+00:00', 0, NULL, '', '2027-01-05 04:59:13.888927+00:00', 0, 126497359735365774);
DELETE FROM pillarbox_partition;
INSERT INTO pillarbox_partition VALUES
(4, '', 2, 249860092515470651, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(5, '', 2, 4528279057460637219, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(6, '', 2, 880599061367300234, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(7, '', 2, 2513235234368244455, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(8, '', 2, 1775140326583893617, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(9, '', 2, 2590524650518712266, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(10, '', 2, 2719094464939165665, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(11, '', 2, 2562929235335043444, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(12, '', 2, 1751798143555695968, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(13, '', 2, 2670495351299301259, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(14, '', 2, 1440078919761528791, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(15, '', 2, 568499283011523346, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(0, '', 2, 4393487413131225280, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(1, '', 2, 3399021827756307070, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(2, '', 2, 2519538873425585654, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0),
(3, '', 2, 1673140003511619499, '1970-01-01 00:00:00+00:00', 15000, 0, 0, 0, 0);
DELETE FROM pillarbox_ready;
INSERT INTO pillarbox_ready VALUES
(14, 11, 0, 956792697637953902, 0, 0),
(3, 12, 0, 432009897232336627, 0, 0),
(4, 14, 0, 353671290296056260, 0, 0),
(6, 15, 0, 87590821546740550, 0, 0),
(12, 16, 0, 586927021709368300, 0, 0);
DELETE FROM pillarbox_receipt;
INSERT INTO pillarbox_receipt VALUES
(1, 0, '2027-01-05 04:59:11.883464+00:00', 'vm-14071-2bdd332bed', 1, 3, 0),
(4, 0, '2027-01-05 04:59:11.883562+00:00', 'vm-14071-2bdd332bed', 1, 3, 1),
(7, 0, '2027-01-05 04:59:11.883565+00:00', 'vm-14071-2bdd332bed', 1, 3, 2),
(2, 0, '2027-01-05 04:59:11.883566+00:00', 'vm-14071-2bdd332bed', 1, 14, 0),
(3, 0, '2027-01-05 04:59:11.883567+00:00', 'vm-14071-2bdd332bed', 1, 14, 1),
(5, 0, '2027-01-05 04:59:11.883568+00:00', 'vm-14071-2bdd332bed', 1, 14, 2),
(6, 0, '2027-01-05 04:59:11.883569+00:00', 'vm-14071-2bdd332bed', 1, 14, 3),
(8, 0, '2027-01-05 04:59:11.883570+00:00', 'vm-14071-2bdd332bed', 1, 14, 4);
DELETE FROM pillarbox_revision;
INSERT INTO pillarbox_revision VALUES
(1);
DELETE FROM pillarbox_state;
INSERT INTO pillarbox_state VALUES
(1, 'database', '[]', 'the outbox''s database', '', '', '[]', NULL, NULL, NULL, 604800.0, '', NULL, NULL, NULL, NULL);
DELETE FROM pillarbox_stats;
INSERT INTO pillarbox_stats VALUES
('2027-01-05 04:59:00+00:00', 'orders', 0, 0, 8, 1);
DELETE FROM reserved;
INSERT INTO reserved VALUES
(0),
(1),
(2),
(4),
(5),
(7);
COMMIT;
