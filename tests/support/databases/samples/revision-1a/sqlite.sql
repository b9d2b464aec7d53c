BEGIN;
CREATE TABLE IF NOT EXISTS pillarbox_revision (
    revision SMALLINT NOT NULL,
    PRIMARY KEY (revision)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS pillarbox_event (
    id INTEGER NOT NULL PRIMARY KEY AUTOINCREMENT,
    event_id VARCHAR(36) NOT NULL,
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
    payload BLOB NOT NULL,
    occurred_at DATETIME NOT NULL,
    recorded_at DATETIME NOT NULL,
    CONSTRAINT pillarbox_event_event_id UNIQUE (event_id),
    CHECK (
        typeof(event_id) = 'text' AND typeof(schema_version) = 'integer' AND typeof(payload) = 'blob'
        AND occurred_at GLOB '[0-9][0-9][0-9][0-9]-*' AND date(occurred_at) IS NOT NULL
        AND recorded_at GLOB '[0-9][0-9][0-9][0-9]-*' AND date(recorded_at) IS NOT NULL
    )
);
CREATE TABLE IF NOT EXISTS pillarbox_ready (
    partition_no SMALLINT NOT NULL,
    id INTEGER NOT NULL,
    destination_no SMALLINT NOT NULL,
    key_hash BIGINT NOT NULL,
    isolated_attempts SMALLINT DEFAULT '0' NOT NULL,
    attempts SMALLINT DEFAULT '0' NOT NULL,
    PRIMARY KEY (partition_no, id, destination_no)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS pillarbox_parked (
    partition_no SMALLINT NOT NULL,
    key_hash BIGINT NOT NULL,
    id INTEGER NOT NULL,
    destination_no SMALLINT NOT NULL,
    state VARCHAR(16) NOT NULL,
    due_at DATETIME,
    attempts SMALLINT NOT NULL,
    cause VARCHAR(32),
    error TEXT NOT NULL,
    error_at DATETIME NOT NULL,
    isolated_attempts SMALLINT DEFAULT '0' NOT NULL,
    destination_hash BIGINT DEFAULT '0' NOT NULL,
    PRIMARY KEY (partition_no, key_hash, id, destination_no)
) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS pillarbox_parked_due ON pillarbox_parked (state, due_at, partition_no, id);
CREATE INDEX IF NOT EXISTS pillarbox_parked_state ON pillarbox_parked (state, id);
CREATE TABLE IF NOT EXISTS pillarbox_partition (
    partition_no SMALLINT NOT NULL,
    owner VARCHAR(64) DEFAULT '' NOT NULL,
    token BIGINT DEFAULT '0' NOT NULL,
    nonce BIGINT DEFAULT '0' NOT NULL,
    leased_until DATETIME DEFAULT '1970-01-01 00:00:00' NOT NULL,
    lease_ms INTEGER DEFAULT '0' NOT NULL,
    low_watermark BIGINT DEFAULT '0' NOT NULL,
    in_flight_max_id BIGINT DEFAULT '0' NOT NULL,
    recovery_max_id BIGINT DEFAULT '0' NOT NULL,
    crashes SMALLINT DEFAULT '0' NOT NULL,
    PRIMARY KEY (partition_no)
);
CREATE TABLE IF NOT EXISTS pillarbox_hold (
    partition_no SMALLINT NOT NULL,
    key_hash BIGINT NOT NULL,
    destination_hash BIGINT NOT NULL,
    mode VARCHAR(16) NOT NULL,
    head_id BIGINT NOT NULL,
    due_at DATETIME,
    since DATETIME NOT NULL,
    destination VARCHAR(255) NOT NULL,
    reason TEXT NOT NULL,
    cause VARCHAR(32),
    PRIMARY KEY (partition_no, key_hash, destination_hash)
) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS pillarbox_hold_mode ON pillarbox_hold (mode, partition_no);
CREATE TABLE IF NOT EXISTS pillarbox_relay (
    relay_id VARCHAR(64) NOT NULL,
    alive_until DATETIME NOT NULL,
    lease_ms INTEGER NOT NULL,
    session_lock BIGINT,
    role VARCHAR(16) DEFAULT 'standalone' NOT NULL,
    has_published BOOLEAN,
    wants_partitions BOOLEAN NOT NULL,
    version VARCHAR(64) NOT NULL,
    host VARCHAR(255) NOT NULL,
    started_at DATETIME NOT NULL,
    state VARCHAR(32),
    state_since DATETIME,
    reason TEXT,
    cause VARCHAR(32),
    PRIMARY KEY (relay_id)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS pillarbox_stats (
    period_start DATETIME NOT NULL,
    destination VARCHAR(255) NOT NULL,
    waiting BIGINT NOT NULL,
    oldest_ms BIGINT NOT NULL,
    sent BIGINT NOT NULL,
    dead BIGINT NOT NULL,
    PRIMARY KEY (period_start, destination)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS pillarbox_attempt (
    id INTEGER NOT NULL,
    destination_no SMALLINT NOT NULL,
    attempted_at DATETIME NOT NULL,
    relay VARCHAR(64) NOT NULL,
    outcome VARCHAR(16) NOT NULL,
    error TEXT NOT NULL,
    PRIMARY KEY (id, destination_no, attempted_at)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS pillarbox_incident (
    incident_id VARCHAR(64) NOT NULL,
    kind VARCHAR(32) NOT NULL,
    reported_at DATETIME NOT NULL,
    reported_by VARCHAR(255) NOT NULL,
    detail TEXT NOT NULL,
    first_id BIGINT NOT NULL,
    last_id BIGINT NOT NULL,
    events BIGINT NOT NULL,
    affected_since DATETIME,
    PRIMARY KEY (incident_id)
) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS pillarbox_incident_kind ON pillarbox_incident (kind, reported_at);
CREATE TABLE IF NOT EXISTS pillarbox_receipt (
    id INTEGER NOT NULL,
    destination_no SMALLINT NOT NULL,
    sent_at DATETIME NOT NULL,
    relay VARCHAR(64) NOT NULL,
    token BIGINT NOT NULL,
    broker_partition INTEGER,
    broker_offset BIGINT,
    PRIMARY KEY (id, destination_no)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS pillarbox_repair (
    seq INTEGER NOT NULL,
    id INTEGER NOT NULL,
    destination_no SMALLINT NOT NULL,
    action VARCHAR(16) NOT NULL,
    acted_at DATETIME NOT NULL,
    acted_by VARCHAR(255) NOT NULL,
    reason TEXT NOT NULL,
    attempts SMALLINT NOT NULL,
    cause VARCHAR(32),
    error TEXT NOT NULL,
    PRIMARY KEY (seq)
);
CREATE INDEX IF NOT EXISTS pillarbox_repair_event ON pillarbox_repair (id, destination_no);
CREATE TABLE IF NOT EXISTS pillarbox_audit (
    action_id VARCHAR(64) NOT NULL,
    action VARCHAR(32) NOT NULL,
    acted_at DATETIME NOT NULL,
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
) WITHOUT ROWID;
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
    retention_seconds DOUBLE,
    pruning_error TEXT,
    last_run_at DATETIME,
    run_interval_seconds DOUBLE,
    debezium_connector VARCHAR(63),
    debezium_waited_at DATETIME,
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
    id INTEGER NOT NULL,
    topic VARCHAR(255) NOT NULL,
    partition_no SMALLINT NOT NULL,
    first_offset BIGINT DEFAULT '0' NOT NULL,
    next_offset BIGINT DEFAULT '0' NOT NULL,
    awaits_consumer BOOLEAN DEFAULT 1 NOT NULL,
    PRIMARY KEY (id),
    CONSTRAINT pillarbox_broker_partition_topic UNIQUE (topic, partition_no)
);
CREATE TABLE IF NOT EXISTS pillarbox_broker_message (
    partition_id BIGINT NOT NULL,
    message_offset BIGINT NOT NULL,
    message_key TEXT NOT NULL,
    headers TEXT NOT NULL,
    payload BLOB NOT NULL,
    published_at DATETIME NOT NULL,
    PRIMARY KEY (partition_id, message_offset)
);
CREATE TABLE IF NOT EXISTS pillarbox_broker_offset (
    partition_id BIGINT NOT NULL,
    consumer VARCHAR(100) NOT NULL,
    next_offset BIGINT NOT NULL,
    owner VARCHAR(64) NOT NULL,
    PRIMARY KEY (partition_id, consumer)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS pillarbox_broker_member (
    consumer VARCHAR(100) NOT NULL,
    member_id VARCHAR(64) NOT NULL,
    topics TEXT NOT NULL,
    lease_ms INTEGER NOT NULL,
    renewed_at DATETIME NOT NULL,
    PRIMARY KEY (consumer, member_id)
) WITHOUT ROWID;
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
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS pillarbox_inbox_event (
    consumer VARCHAR(100) NOT NULL,
    event_id VARCHAR(100) NOT NULL,
    applied_at DATETIME NOT NULL,
    PRIMARY KEY (consumer, event_id)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS pillarbox_inbox_hold (
    key_hash BIGINT NOT NULL,
    consumer VARCHAR(100) NOT NULL,
    source VARCHAR(255) NOT NULL,
    due_at DATETIME,
    scheduled_at DATETIME NOT NULL,
    claim VARCHAR(32) NOT NULL,
    crashes SMALLINT NOT NULL,
    missing_handler VARCHAR(255),
    is_retry BOOLEAN DEFAULT 0 NOT NULL,
    since DATETIME NOT NULL,
    PRIMARY KEY (key_hash, consumer)
) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS pillarbox_inbox_hold_due ON pillarbox_inbox_hold (consumer, is_retry, due_at);
CREATE TABLE IF NOT EXISTS pillarbox_inbox_parked (
    key_hash BIGINT NOT NULL,
    consumer VARCHAR(100) NOT NULL,
    key_position BIGINT NOT NULL,
    event_id VARCHAR(100) NOT NULL,
    state VARCHAR(16) NOT NULL,
    parked_at DATETIME NOT NULL,
    size INTEGER NOT NULL,
    source VARCHAR(255) NOT NULL,
    origin VARCHAR(255) NOT NULL,
    event_type VARCHAR(255),
    aggregate_type VARCHAR(255),
    aggregate_id VARCHAR(255),
    attempts SMALLINT NOT NULL,
    failed_at DATETIME,
    cause VARCHAR(32),
    error TEXT NOT NULL,
    traceback TEXT NOT NULL,
    fingerprint BIGINT,
    min_delay INTEGER,
    regular_retry_at DATETIME,
    succeeded_handlers TEXT,
    message_key TEXT NOT NULL,
    headers TEXT NOT NULL,
    payload BLOB NOT NULL,
    PRIMARY KEY (key_hash, consumer, key_position),
    CONSTRAINT pillarbox_inbox_parked_event UNIQUE (event_id, consumer)
);
CREATE INDEX IF NOT EXISTS pillarbox_inbox_parked_similar ON pillarbox_inbox_parked (fingerprint, consumer, min_delay, failed_at, attempts);
CREATE INDEX IF NOT EXISTS pillarbox_inbox_parked_state ON pillarbox_inbox_parked (state, consumer, parked_at, size, key_hash);
CREATE TABLE IF NOT EXISTS pillarbox_inbox_repair (
    seq INTEGER NOT NULL,
    consumer VARCHAR(100) NOT NULL,
    event_id VARCHAR(100) NOT NULL,
    action VARCHAR(16) NOT NULL,
    acted_at DATETIME NOT NULL,
    acted_by VARCHAR(255) NOT NULL,
    reason TEXT NOT NULL,
    attempts SMALLINT NOT NULL,
    error TEXT NOT NULL,
    PRIMARY KEY (seq)
);
CREATE INDEX IF NOT EXISTS pillarbox_inbox_repair_event ON pillarbox_inbox_repair (event_id);
CREATE TABLE IF NOT EXISTS pillarbox_inbox_erasure (
    event_id VARCHAR(100) NOT NULL,
    erased_at DATETIME NOT NULL,
    PRIMARY KEY (event_id)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS pillarbox_inbox_consumer (
    consumer VARCHAR(100) NOT NULL,
    instance VARCHAR(100) NOT NULL,
    seen_at DATETIME NOT NULL,
    report TEXT NOT NULL,
    PRIMARY KEY (consumer, instance)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS pillarbox_inbox_subscription (
    consumer VARCHAR(100) NOT NULL,
    source VARCHAR(255) NOT NULL,
    PRIMARY KEY (consumer, source)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS pillarbox_inbox_pruning (
    consumer VARCHAR(100) NOT NULL,
    due_at DATETIME NOT NULL,
    after_event_id VARCHAR(100) NOT NULL,
    succeeded_at DATETIME,
    problem TEXT NOT NULL,
    PRIMARY KEY (consumer)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS pillarbox_inbox_event_type (
    consumer VARCHAR(100) NOT NULL,
    event_type VARCHAR(255) NOT NULL,
    had_handler BOOLEAN NOT NULL,
    missing_since DATETIME,
    PRIMARY KEY (consumer, event_type)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS pillarbox_inbox_lease (
    consumer VARCHAR(100) NOT NULL,
    queue VARCHAR(600) NOT NULL,
    claim VARCHAR(32) NOT NULL,
    leased_until DATETIME NOT NULL,
    lease_ms INTEGER NOT NULL,
    PRIMARY KEY (consumer, queue)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS pillarbox_inbox_effect (
    effect_id VARCHAR(36) NOT NULL,
    consumer VARCHAR(100) NOT NULL,
    event_id VARCHAR(100) NOT NULL,
    step VARCHAR(100) NOT NULL,
    state VARCHAR(16) NOT NULL,
    attempts INTEGER NOT NULL,
    claim VARCHAR(32) NOT NULL,
    started_at DATETIME NOT NULL,
    finished_at DATETIME,
    answer TEXT,
    refusal TEXT,
    error TEXT,
    PRIMARY KEY (effect_id)
);
CREATE INDEX IF NOT EXISTS pillarbox_inbox_effect_event ON pillarbox_inbox_effect (event_id);
CREATE INDEX IF NOT EXISTS pillarbox_inbox_effect_state ON pillarbox_inbox_effect (state, started_at);
CREATE TABLE IF NOT EXISTS pillarbox_inbox_audit (
    action_id VARCHAR(64) NOT NULL,
    action VARCHAR(32) NOT NULL,
    acted_at DATETIME NOT NULL,
    acted_by VARCHAR(255) NOT NULL,
    subject VARCHAR(255) NOT NULL,
    reason TEXT NOT NULL,
    affected BIGINT DEFAULT '0' NOT NULL,
    forced BOOLEAN DEFAULT 0 NOT NULL,
    effect_id VARCHAR(36),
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
) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS pillarbox_inbox_audit_action ON pillarbox_inbox_audit (action, acted_at);
CREATE INDEX IF NOT EXISTS pillarbox_inbox_audit_effect ON pillarbox_inbox_audit (effect_id);
CREATE INDEX IF NOT EXISTS pillarbox_inbox_audit_time ON pillarbox_inbox_audit (acted_at);
INSERT INTO pillarbox_inbox_revision (revision) VALUES (1);
COMMIT;
CREATE TABLE reserved (n INTEGER);
BEGIN;
DELETE FROM pillarbox_attempt;
INSERT INTO pillarbox_attempt VALUES
(9, 0, '2027-01-05 04:58:39.439073', 'vm-11999-fd75e4a431', 'rejected', 'the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.');
DELETE FROM pillarbox_broker_message;
INSERT INTO pillarbox_broker_message VALUES
(4, 0, '"0"', '{"id":"01a2e436-ae76-7058-af06-2abe81ee8a8a","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:58:38.582818Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a307d', '2027-01-05 04:58:39.402000'),
(4, 1, '"0"', '{"id":"01a2e436-ae7a-7755-a7dc-60c1e1b214c9","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:58:38.586620Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a337d', '2027-01-05 04:58:39.402000'),
(4, 2, '"0"', '{"id":"01a2e436-ae7c-7146-b446-bacb370ccbb1","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:58:38.588287Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a367d', '2027-01-05 04:58:39.402000'),
(15, 0, '"1"', '{"id":"01a2e436-ae79-71dd-98dd-1d57ca3519a2","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:58:38.585329Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', X'7b226e223a317d', '2027-01-05 04:58:39.402000'),
(15, 1, '"2"', '{"id":"01a2e436-ae79-71dd-98dd-1d57ca351a56","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:58:38.586000Z","contentType":"application/json","aggregateType":"order","aggregateId":"2"}', X'7b226e223a327d', '2027-01-05 04:58:39.402000'),
(15, 2, '"1"', '{"id":"01a2e436-ae7b-72f7-b2a1-8e82c89fc968","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:58:38.587282Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', X'7b226e223a347d', '2027-01-05 04:58:39.402000'),
(15, 3, '"2"', '{"id":"01a2e436-ae7b-72f7-b2a1-8e82c89fca45","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:58:38.587806Z","contentType":"application/json","aggregateType":"order","aggregateId":"2"}', X'7b226e223a357d', '2027-01-05 04:58:39.402000'),
(15, 4, '"1"', '{"id":"01a2e436-ae7c-7146-b446-bacb370ccbed","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:58:38.588795Z","contentType":"application/json","aggregateType":"order","aggregateId":"1"}', X'7b226e223a377d', '2027-01-05 04:58:39.402000');
DELETE FROM pillarbox_broker_offset;
INSERT INTO pillarbox_broker_offset VALUES
(1, 'billing', 0, 'a01e0a50ea085ec1085d2f6c'),
(1, 'stock', 0, '1ee96354a87d0736077d3816'),
(2, 'billing', 0, 'a01e0a50ea085ec1085d2f6c'),
(2, 'stock', 0, '1ee96354a87d0736077d3816'),
(3, 'billing', 0, 'a01e0a50ea085ec1085d2f6c'),
(3, 'stock', 0, '1ee96354a87d0736077d3816'),
(4, 'billing', 3, 'a01e0a50ea085ec1085d2f6c'),
(4, 'stock', 3, '1ee96354a87d0736077d3816'),
(5, 'billing', 0, 'a01e0a50ea085ec1085d2f6c'),
(5, 'stock', 0, '1ee96354a87d0736077d3816'),
(6, 'billing', 0, 'a01e0a50ea085ec1085d2f6c'),
(6, 'stock', 0, '1ee96354a87d0736077d3816'),
(7, 'billing', 0, 'a01e0a50ea085ec1085d2f6c'),
(7, 'stock', 0, '1ee96354a87d0736077d3816'),
(8, 'billing', 0, 'a01e0a50ea085ec1085d2f6c'),
(8, 'stock', 0, '1ee96354a87d0736077d3816'),
(9, 'billing', 0, 'a01e0a50ea085ec1085d2f6c'),
(9, 'stock', 0, '1ee96354a87d0736077d3816'),
(10, 'billing', 0, 'a01e0a50ea085ec1085d2f6c'),
(10, 'stock', 0, '1ee96354a87d0736077d3816'),
(11, 'billing', 0, 'a01e0a50ea085ec1085d2f6c'),
(11, 'stock', 0, '1ee96354a87d0736077d3816'),
(12, 'billing', 0, 'a01e0a50ea085ec1085d2f6c'),
(12, 'stock', 0, '1ee96354a87d0736077d3816'),
(13, 'billing', 0, 'a01e0a50ea085ec1085d2f6c'),
(13, 'stock', 0, '1ee96354a87d0736077d3816'),
(14, 'billing', 0, 'a01e0a50ea085ec1085d2f6c'),
(14, 'stock', 0, '1ee96354a87d0736077d3816'),
(15, 'billing', 5, 'a01e0a50ea085ec1085d2f6c'),
(15, 'stock', 5, '1ee96354a87d0736077d3816'),
(16, 'billing', 0, 'a01e0a50ea085ec1085d2f6c'),
(16, 'stock', 0, '1ee96354a87d0736077d3816');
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
(1, '01a2e436-ae76-7058-af06-2abe81ee8a8a', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a307d', '2027-01-05 04:58:38.582818', '2027-01-05 04:58:38.584'),
(2, '01a2e436-ae79-71dd-98dd-1d57ca3519a2', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a317d', '2027-01-05 04:58:38.585329', '2027-01-05 04:58:38.585'),
(3, '01a2e436-ae79-71dd-98dd-1d57ca351a56', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a327d', '2027-01-05 04:58:38.586000', '2027-01-05 04:58:38.586'),
(4, '01a2e436-ae7a-7755-a7dc-60c1e1b214c9', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a337d', '2027-01-05 04:58:38.586620', '2027-01-05 04:58:38.586'),
(5, '01a2e436-ae7b-72f7-b2a1-8e82c89fc968', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a347d', '2027-01-05 04:58:38.587282', '2027-01-05 04:58:38.587'),
(6, '01a2e436-ae7b-72f7-b2a1-8e82c89fca45', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a357d', '2027-01-05 04:58:38.587806', '2027-01-05 04:58:38.587'),
(7, '01a2e436-ae7c-7146-b446-bacb370ccbb1', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a367d', '2027-01-05 04:58:38.588287', '2027-01-05 04:58:38.588'),
(8, '01a2e436-ae7c-7146-b446-bacb370ccbed', 'order.placed', 1, 'order', '1', '1', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a377d', '2027-01-05 04:58:38.588795', '2027-01-05 04:58:38.588'),
(9, '01a2e436-ae7d-71c2-b05f-a4799ec10cfa', 'order.placed', 1, 'order', '10', '10', 'orders', NULL, NULL, '{', 'application/json', X'7b226e223a31307d', '2027-01-05 04:58:38.589350', '2027-01-05 04:58:38.589'),
(10, '01a2e436-ae7e-772c-a73a-b182a253ee4d', 'order.placed', 1, 'order', '10', '10', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a31317d', '2027-01-05 04:58:38.590245', '2027-01-05 04:58:38.590'),
(11, '01a2e436-baa3-709d-82e9-bd296bb97d56', 'order.placed', 1, 'order', '2', '2', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a387d', '2027-01-05 04:58:41.699378', '2027-01-05 04:58:41.700'),
(12, '01a2e436-baa5-7613-a226-542fb9f1f4c6', 'order.placed', 1, 'order', '0', '0', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a397d', '2027-01-05 04:58:41.701166', '2027-01-05 04:58:41.701'),
(13, '01a2e436-baa6-764b-865d-ac516aa275aa', 'order.placed', 1, 'order', '12', '12', 'orders', NULL, NULL, NULL, 'application/json', X'7b226e223a31327d', '2027-01-05 04:58:41.702208', '2027-01-05 04:58:41.702'),
(14, '01a2e436-bab0-7206-82c5-8e55d36ab8b7', 'shop.bill', 1, NULL, NULL, NULL, '', 'celery', NULL, '{"amqpProperties":"{\"content_encoding\":\"utf-8\",\"priority\":5,\"reply_to\":\"bd146e3a-317f-37af-9754-927ba79a27fd\",\"headers\":{\"lang\":\"py\",\"task\":\"shop.bill\",\"id\":\"bill-1\",\"shadow\":null,\"eta\":null,\"expires\":null,\"group\":null,\"group_index\":null,\"retries\":0,\"timelimit\":[null,null],\"root_id\":\"bill-1\",\"parent_id\":null,\"argsrepr\":\"(''the \\\"first\\\" 订单'',)\",\"kwargsrepr\":\"{}\",\"origin\":\"gen11993@vm\",\"ignore_result\":null,\"replaced_task_nesting\":0,\"stamped_headers\":null,\"stamps\":{}}}","correlation_id":"bill-1","celeryQueue":"celery"}', 'application/json', X'5b5b22746865205c2266697273745c22205c75386261325c7535333535225d2c207b7d2c207b2263616c6c6261636b73223a206e756c6c2c20226572726261636b73223a206e756c6c2c2022636861696e223a206e756c6c2c202263686f7264223a206e756c6c7d5d', '2027-01-05 04:58:41.796471', '2027-01-05 04:58:41.797'),
(15, '01a2e436-bb06-741a-a5f3-5928c13321d8', 'shop.mail', 1, NULL, NULL, NULL, 'news', 'mail', NULL, '{"amqpProperties":"{\"content_encoding\":\"utf-8\",\"reply_to\":\"bd146e3a-317f-37af-9754-927ba79a27fd\",\"headers\":{\"lang\":\"py\",\"task\":\"shop.mail\",\"id\":\"mail-2\",\"shadow\":null,\"eta\":null,\"expires\":null,\"group\":null,\"group_index\":null,\"retries\":0,\"timelimit\":[null,null],\"root_id\":\"mail-2\",\"parent_id\":null,\"argsrepr\":\"(2,)\",\"kwargsrepr\":\"{}\",\"origin\":\"gen11993@vm\",\"ignore_result\":null,\"replaced_task_nesting\":0,\"stamped_headers\":null,\"stamps\":{}}}","correlation_id":"mail-2","celeryQueue":"mail"}', 'application/json', X'5b5b325d2c207b7d2c207b2263616c6c6261636b73223a206e756c6c2c20226572726261636b73223a206e756c6c2c2022636861696e223a206e756c6c2c202263686f7264223a206e756c6c7d5d', '2027-01-05 04:58:41.798350', '2027-01-05 04:58:41.798'),
(16, 'a81d10d2-9d60-4651-9a35-5f93181ab0b7', 'ship', 1, NULL, NULL, NULL, '', 'shipping', NULL, NULL, 'application/json', X'7b2271756575655f6e616d65223a227368697070696e67222c226163746f725f6e616d65223a2273686970222c2261726773223a5b335d2c226b7761726773223a7b7d2c226f7074696f6e73223a7b7d2c226d6573736167655f6964223a2261383164313064322d396436302d343635312d396133352d356639333138316162306237222c226d6573736167655f74696d657374616d70223a313739393132353132313739387d', '2027-01-05 04:58:41.798645', '2027-01-05 04:58:41.799');
DELETE FROM pillarbox_hold;
INSERT INTO pillarbox_hold VALUES
(10, 334477765055357002, 126497359735365774, 'dead', 9, NULL, '2027-01-05 04:58:39.404', 'orders', 'permanent: the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.', NULL);
DELETE FROM pillarbox_inbox_consumer;
INSERT INTO pillarbox_inbox_consumer VALUES
('billing', 'vm-11999-3f9146', '2027-01-05 04:58:41.302', '{"broker":"database","sources":["orders"],"event_types":["order.placed"],"all_atomic":false,"any_atomic":false,"may_drop":false,"uptime":2.057216484000037,"stopped":true,"interval":null,"paused":false,"problem":"","problem_seconds":0.05947446100003617,"rate":3.8887497072961703,"retried":0,"duplicates":0,"buffered":0,"lag":0.0,"handling":"","handling_source":"","handling_seconds":0.0,"time_limited":null,"handler_timeout":null,"workers":null,"max_parked":100000,"max_parked_bytes":1073741824,"since_applied":1.0158417720000443,"history":[[41,6,1]],"queues":{},"competing":false,"dropped_types":{},"ignored":[]}'),
('stock', 'vm-11999-04d250', '2027-01-05 04:58:41.351', '{"broker":"database","sources":["orders"],"event_types":["order.placed"],"all_atomic":true,"any_atomic":true,"may_drop":false,"uptime":2.1128469399999403,"stopped":true,"interval":null,"paused":false,"problem":"","problem_seconds":0.04939899199996489,"rate":3.7863604071576646,"retried":1,"duplicates":0,"buffered":0,"lag":0.0,"handling":"","handling_source":"","handling_seconds":0.0,"time_limited":null,"handler_timeout":null,"workers":null,"max_parked":100000,"max_parked_bytes":1073741824,"since_applied":1.0652407640000092,"history":[[41,6,1]],"queues":{},"competing":false,"dropped_types":{},"ignored":[]}');
DELETE FROM pillarbox_inbox_effect;
INSERT INTO pillarbox_inbox_effect VALUES
('1a204233-ea39-510e-af35-af55244f099a', 'billing', '01a2e436-ae76-7058-af06-2abe81ee8a8a', 'charge', 'done', 1, '8a1bf0aef57ced43c4c612b94bf2eccb', '2027-01-05 04:58:39.437', '2027-01-05 04:58:39.439', '{"charge":0}', NULL, NULL),
('c742329d-9d61-5d15-8202-7925d5988cf8', 'billing', '01a2e436-ae79-71dd-98dd-1d57ca3519a2', 'charge', 'done', 1, 'fca3b98e162af86b6ffe6b79770e5f60', '2027-01-05 04:58:39.444', '2027-01-05 04:58:39.445', '{"charge":1}', NULL, NULL),
('fa7e5860-574f-5492-98dc-2427fa59fca3', 'billing', '01a2e436-ae79-71dd-98dd-1d57ca351a56', 'charge', 'done', 1, '2f5685844417860b72bff8264447f50a', '2027-01-05 04:58:39.447', '2027-01-05 04:58:39.449', '{"charge":2}', NULL, NULL),
('e9ed9e6c-7dfe-5738-86f7-49a44c77e7b0', 'billing', '01a2e436-ae7a-7755-a7dc-60c1e1b214c9', 'charge', 'done', 1, '203c77b72d6fc3829a963a5e5897b312', '2027-01-05 04:58:39.451', '2027-01-05 04:58:39.451', '{"charge":3}', NULL, NULL),
('f02aac9b-9ec2-55ca-b8ce-2cd3c0f0c676', 'billing', '01a2e436-ae7b-72f7-b2a1-8e82c89fc968', 'charge', 'done', 1, '17a92002317ff1c3e56a8e8eb15acb04', '2027-01-05 04:58:39.473', '2027-01-05 04:58:39.477', '{"charge":4}', NULL, NULL),
('6f6d9d14-ed99-5bd4-aa49-6fb2f2941b53', 'billing', '01a2e436-ae7b-72f7-b2a1-8e82c89fca45', 'charge', 'done', 1, 'bdb89ba0f407dd1f8ed8856ce6aac90f', '2027-01-05 04:58:39.480', '2027-01-05 04:58:39.481', '{"charge":5}', NULL, NULL),
('9806191c-31b6-5c00-9740-a4b7c0167018', 'billing', '01a2e436-ae7c-7146-b446-bacb370ccbed', 'charge', 'done', 1, '5322f8f66198765b138f86774b5a6ad6', '2027-01-05 04:58:39.482', '2027-01-05 04:58:39.483', '{"charge":7}', NULL, NULL);
DELETE FROM pillarbox_inbox_event;
INSERT INTO pillarbox_inbox_event VALUES
('billing', '01a2e436-ae76-7058-af06-2abe81ee8a8a', '2027-01-05 04:58:39.442'),
('billing', '01a2e436-ae79-71dd-98dd-1d57ca3519a2', '2027-01-05 04:58:39.467'),
('billing', '01a2e436-ae79-71dd-98dd-1d57ca351a56', '2027-01-05 04:58:39.475'),
('billing', '01a2e436-ae7b-72f7-b2a1-8e82c89fc968', '2027-01-05 04:58:39.478'),
('billing', '01a2e436-ae7b-72f7-b2a1-8e82c89fca45', '2027-01-05 04:58:39.483'),
('billing', '01a2e436-ae7c-7146-b446-bacb370ccbed', '2027-01-05 04:58:39.484'),
('stock', '01a2e436-ae76-7058-af06-2abe81ee8a8a', '2027-01-05 04:58:39.418'),
('stock', '01a2e436-ae79-71dd-98dd-1d57ca3519a2', '2027-01-05 04:58:39.420'),
('stock', '01a2e436-ae79-71dd-98dd-1d57ca351a56', '2027-01-05 04:58:39.421'),
('stock', '01a2e436-ae7b-72f7-b2a1-8e82c89fc968', '2027-01-05 04:58:39.433'),
('stock', '01a2e436-ae7b-72f7-b2a1-8e82c89fca45', '2027-01-05 04:58:39.435'),
('stock', '01a2e436-ae7c-7146-b446-bacb370ccbed', '2027-01-05 04:58:39.436');
DELETE FROM pillarbox_inbox_event_type;
INSERT INTO pillarbox_inbox_event_type VALUES
('billing', 'order.placed', 1, NULL),
('stock', 'order.placed', 1, NULL);
DELETE FROM pillarbox_inbox_hold;
INSERT INTO pillarbox_inbox_hold VALUES
(388781298511857742, 'billing', 'orders', NULL, '2027-01-05 04:58:39.471', '', 0, NULL, 0, '2027-01-05 04:58:39.471'),
(388781298511857742, 'stock', 'orders', '2027-01-05 04:58:41.148', '2027-01-05 04:58:39.427', '', 0, NULL, 1, '2027-01-05 04:58:39.427');
DELETE FROM pillarbox_inbox_parked;
INSERT INTO pillarbox_inbox_parked VALUES
(388781298511857742, 'stock', 1, '01a2e436-ae7a-7755-a7dc-60c1e1b214c9', 'RETRY', '2027-01-05 04:58:39.430', 217, 'orders', '3/1', 'order.placed', 'order', '0', 1, '2027-01-05 04:58:39.430', NULL, 'KeyError: ''total''', 'Traceback (most recent call last):
  File "/srv/shop/store.py", line 42, in reserve
    fail_for_order_3(event)
  File "/srv/shop/store.py", line 36, in fail_for_order_3
    raise KeyError("total")
KeyError: ''total''', NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2e436-ae7a-7755-a7dc-60c1e1b214c9","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:58:38.586620Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a337d'),
(388781298511857742, 'stock', 2, '01a2e436-ae7c-7146-b446-bacb370ccbb1', 'HELD', '2027-01-05 04:58:39.430', 217, 'orders', '3/2', 'order.placed', 'order', '0', 0, NULL, NULL, '', '', NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2e436-ae7c-7146-b446-bacb370ccbb1","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:58:38.588287Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a367d'),
(388781298511857742, 'billing', 1, '01a2e436-ae7a-7755-a7dc-60c1e1b214c9', 'DEAD', '2027-01-05 04:58:39.471', 217, 'orders', '3/1', 'order.placed', 'order', '0', 1, '2027-01-05 04:58:39.471', NULL, 'KeyError: ''total''', 'Traceback (most recent call last):
  File "/srv/shop/store.py", line 48, in pay
    fail_for_order_3(event)
  File "/srv/shop/store.py", line 36, in fail_for_order_3
    raise KeyError("total")
KeyError: ''total''', NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2e436-ae7a-7755-a7dc-60c1e1b214c9","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:58:38.586620Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a337d'),
(388781298511857742, 'billing', 2, '01a2e436-ae7c-7146-b446-bacb370ccbb1', 'HELD', '2027-01-05 04:58:39.471', 217, 'orders', '3/2', 'order.placed', 'order', '0', 0, NULL, NULL, '', '', NULL, NULL, NULL, NULL, '"0"', '{"id":"01a2e436-ae7c-7146-b446-bacb370ccbb1","eventType":"order.placed","schemaVersion":"1","occurredAt":"2027-01-05T04:58:38.588287Z","contentType":"application/json","aggregateType":"order","aggregateId":"0"}', X'7b226e223a367d');
DELETE FROM pillarbox_inbox_pruning;
INSERT INTO pillarbox_inbox_pruning VALUES
('billing', '2027-01-05 04:58:41.275', '', '2027-01-05 04:58:41.276', ''),
('stock', '2027-01-05 04:58:41.271', '', '2027-01-05 04:58:41.271', '');
DELETE FROM pillarbox_inbox_revision;
INSERT INTO pillarbox_inbox_revision VALUES
(1);
DELETE FROM pillarbox_meta;
INSERT INTO pillarbox_meta VALUES
(1, 1, 16, 'sha256-60', 'polling');
DELETE FROM pillarbox_parked;
INSERT INTO pillarbox_parked VALUES
(1, 483324709114861553, 13, 0, 'SCHEDULED', '2100-01-01 00:00:00.000000', 0, NULL, '', '2027-01-05 04:58:41.702', 0, 126497359735365774),
(10, 334477765055357002, 9, 0, 'DEAD', NULL, 1, 'rejected', 'permanent: the row is invalid: headers is not a JSON object of strings: Input data was truncated. Correct it, then replay it.', '2027-01-05 04:58:39.404', 0, 126497359735365774),
(10, 334477765055357002, 10, 0, 'HELD', NULL, 0, NULL, 'held: waiting for event row 9, which has the same key', '2027-01-05 04:58:39.404', 0, 126497359735365774);
DELETE FROM pillarbox_partition;
INSERT INTO pillarbox_partition VALUES
(0, '', 2, 3490075615562652985, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(1, '', 2, 198474131173300115, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(2, '', 2, 1747094208367289141, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(3, '', 2, 2199884708553487126, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(4, '', 2, 1061845356847370516, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(5, '', 2, 272603310702483366, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(6, '', 2, 396845580805007885, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(7, '', 2, 4495151548283403377, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(8, '', 2, 725698358498286389, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(9, '', 2, 3941260479919200646, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(10, '', 2, 4356008834961795365, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(11, '', 2, 3860716445145365703, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(12, '', 2, 997726107583392347, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(13, '', 2, 667962477854525988, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(14, '', 2, 1164470288492145014, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0),
(15, '', 2, 1828400244763513628, '1970-01-01 00:00:00', 15000, 0, 0, 0, 0);
DELETE FROM pillarbox_ready;
INSERT INTO pillarbox_ready VALUES
(3, 12, 0, 432009897232336627, 0, 0),
(7, 14, 0, 68229573739960263, 0, 0),
(9, 15, 0, 512130022844822681, 0, 0),
(13, 16, 0, 229855814208341133, 0, 0),
(14, 11, 0, 956792697637953902, 0, 0);
DELETE FROM pillarbox_receipt;
INSERT INTO pillarbox_receipt VALUES
(1, 0, '2027-01-05 04:58:39.404', 'vm-11999-fd75e4a431', 1, 3, 0),
(2, 0, '2027-01-05 04:58:39.404', 'vm-11999-fd75e4a431', 1, 14, 0),
(3, 0, '2027-01-05 04:58:39.404', 'vm-11999-fd75e4a431', 1, 14, 1),
(4, 0, '2027-01-05 04:58:39.404', 'vm-11999-fd75e4a431', 1, 3, 1),
(5, 0, '2027-01-05 04:58:39.404', 'vm-11999-fd75e4a431', 1, 14, 2),
(6, 0, '2027-01-05 04:58:39.404', 'vm-11999-fd75e4a431', 1, 14, 3),
(7, 0, '2027-01-05 04:58:39.404', 'vm-11999-fd75e4a431', 1, 3, 2),
(8, 0, '2027-01-05 04:58:39.404', 'vm-11999-fd75e4a431', 1, 14, 4);
DELETE FROM pillarbox_revision;
INSERT INTO pillarbox_revision VALUES
(1);
DELETE FROM pillarbox_state;
INSERT INTO pillarbox_state VALUES
(1, 'database', '[]', 'the outbox''s database', '', '', '[]', NULL, NULL, NULL, 604800.0, '', NULL, NULL, NULL, NULL);
DELETE FROM pillarbox_stats;
INSERT INTO pillarbox_stats VALUES
('2027-01-05 04:58:00.000000', 'orders', 0, 0, 8, 1);
DELETE FROM reserved;
INSERT INTO reserved VALUES
(0),
(1),
(2),
(4),
(5),
(7);
COMMIT;
