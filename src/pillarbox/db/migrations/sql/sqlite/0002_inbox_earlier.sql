-- Revision 2, for the earlier formats of revision 1 only. See earlier_formats.py.

-- SQLite has no conditional DDL, so this copies each table that may differ. The NATURAL LEFT JOIN supplies a column
-- that the table lacks, and otherwise changes nothing. The pragma keeps views and foreign keys on the original name.
PRAGMA legacy_alter_table = ON;

ALTER TABLE pillarbox_inbox_event RENAME TO pillarbox_earlier;

CREATE TABLE pillarbox_inbox_event (
    consumer VARCHAR(100) NOT NULL,
    event_id VARCHAR(100) NOT NULL,
    applied_at DATETIME,
    PRIMARY KEY (consumer, event_id)
) WITHOUT ROWID;

INSERT INTO pillarbox_inbox_event
SELECT consumer, event_id, applied_at
FROM pillarbox_earlier;

DROP TABLE pillarbox_earlier;

ALTER TABLE pillarbox_inbox_hold RENAME TO pillarbox_earlier;

CREATE TABLE pillarbox_inbox_hold (
    key_hash BIGINT NOT NULL,
    consumer VARCHAR(100) NOT NULL,
    source VARCHAR(255) NOT NULL,
    due_at DATETIME,
    scheduled_at DATETIME NOT NULL,
    claim VARCHAR(32) NOT NULL,
    crashes SMALLINT NOT NULL,
    missing_handler VARCHAR(255),
    is_retry BOOLEAN DEFAULT 0 NOT NULL,
    is_shared BOOLEAN DEFAULT 0 NOT NULL,
    since DATETIME NOT NULL,
    PRIMARY KEY (key_hash, consumer)
) WITHOUT ROWID;

INSERT INTO pillarbox_inbox_hold
SELECT key_hash, consumer, source, due_at, scheduled_at, claim, crashes, missing_handler, is_retry, is_shared, since
FROM pillarbox_earlier NATURAL LEFT JOIN (SELECT 0 AS is_shared);

DROP TABLE pillarbox_earlier;

CREATE INDEX IF NOT EXISTS pillarbox_inbox_hold_due ON pillarbox_inbox_hold (consumer, is_retry, due_at);

ALTER TABLE pillarbox_inbox_parked RENAME TO pillarbox_earlier;

CREATE TABLE pillarbox_inbox_parked (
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
    conflicting_since DATETIME,
    succeeded_handlers TEXT,
    message_key TEXT NOT NULL,
    headers TEXT NOT NULL,
    payload BLOB NOT NULL,
    PRIMARY KEY (key_hash, consumer, key_position),
    CONSTRAINT pillarbox_inbox_parked_event UNIQUE (event_id, consumer)
);

INSERT INTO pillarbox_inbox_parked
SELECT key_hash, consumer, key_position, event_id, state, parked_at, size, source, origin, event_type, aggregate_type,
    aggregate_id, attempts, failed_at, cause, error, traceback, fingerprint, min_delay, regular_retry_at,
    conflicting_since, succeeded_handlers, message_key, headers, payload
FROM pillarbox_earlier NATURAL LEFT JOIN (SELECT NULL AS conflicting_since);

DROP TABLE pillarbox_earlier;

CREATE INDEX IF NOT EXISTS pillarbox_inbox_parked_similar ON pillarbox_inbox_parked (fingerprint, consumer, min_delay, failed_at, attempts);

CREATE INDEX IF NOT EXISTS pillarbox_inbox_parked_state ON pillarbox_inbox_parked (state, consumer, parked_at, size, key_hash);

ALTER TABLE pillarbox_inbox_repair RENAME TO pillarbox_earlier;

CREATE TABLE pillarbox_inbox_repair (
    seq INTEGER NOT NULL,
    consumer VARCHAR(100) NOT NULL,
    event_id VARCHAR(100) NOT NULL,
    action VARCHAR(16) NOT NULL,
    acted_at DATETIME NOT NULL,
    acted_by VARCHAR(255) NOT NULL,
    reason TEXT NOT NULL,
    attempts SMALLINT NOT NULL,
    error TEXT NOT NULL,
    new_event_id VARCHAR(100),
    PRIMARY KEY (seq)
);

INSERT INTO pillarbox_inbox_repair
SELECT seq, consumer, event_id, action, acted_at, acted_by, reason, attempts, error, new_event_id
FROM pillarbox_earlier NATURAL LEFT JOIN (SELECT NULL AS new_event_id);

DROP TABLE pillarbox_earlier;

CREATE INDEX IF NOT EXISTS pillarbox_inbox_repair_event ON pillarbox_inbox_repair (event_id);

CREATE INDEX IF NOT EXISTS pillarbox_inbox_repair_time ON pillarbox_inbox_repair (acted_at);

UPDATE pillarbox_inbox_repair SET new_event_id = reason, reason = '' WHERE action = 'rename' AND new_event_id IS NULL;

CREATE INDEX IF NOT EXISTS pillarbox_inbox_erasure_time ON pillarbox_inbox_erasure (erased_at);

ALTER TABLE pillarbox_inbox_subscription RENAME TO pillarbox_earlier;

CREATE TABLE pillarbox_inbox_subscription (
    consumer VARCHAR(100) NOT NULL,
    source VARCHAR(255) NOT NULL,
    log_name VARCHAR(100) NOT NULL,
    next_offset BIGINT NOT NULL,
    PRIMARY KEY (consumer, source, log_name)
) WITHOUT ROWID;

INSERT INTO pillarbox_inbox_subscription
SELECT consumer, source, log_name, next_offset
FROM pillarbox_earlier NATURAL LEFT JOIN (SELECT '' AS log_name, 0 AS next_offset);

DROP TABLE pillarbox_earlier;

ALTER TABLE pillarbox_inbox_lease RENAME TO pillarbox_earlier;

CREATE TABLE pillarbox_inbox_lease (
    consumer VARCHAR(100) NOT NULL,
    queue VARCHAR(600) NOT NULL,
    token VARCHAR(32) NOT NULL,
    leased_until DATETIME NOT NULL,
    lease_ms INTEGER NOT NULL,
    PRIMARY KEY (consumer, queue)
) WITHOUT ROWID;

INSERT INTO pillarbox_inbox_lease
SELECT consumer, queue, COALESCE(token, claim), leased_until, lease_ms
FROM pillarbox_earlier NATURAL LEFT JOIN (SELECT NULL AS token, NULL AS claim);

DROP TABLE pillarbox_earlier;

ALTER TABLE pillarbox_inbox_effect RENAME TO pillarbox_earlier;

CREATE TABLE pillarbox_inbox_effect (
    effect_id VARCHAR(36) NOT NULL,
    consumer VARCHAR(100) NOT NULL,
    event_id VARCHAR(100) NOT NULL,
    step VARCHAR(100) NOT NULL,
    state VARCHAR(16) NOT NULL,
    attempts INTEGER NOT NULL,
    token VARCHAR(32) NOT NULL,
    started_at DATETIME NOT NULL,
    finished_at DATETIME,
    answer TEXT,
    refusal TEXT,
    error TEXT,
    PRIMARY KEY (effect_id)
);

INSERT INTO pillarbox_inbox_effect
SELECT effect_id, consumer, event_id, step, state, attempts, COALESCE(token, claim), started_at, finished_at, answer,
    refusal, error
FROM pillarbox_earlier NATURAL LEFT JOIN (SELECT NULL AS token, NULL AS claim);

DROP TABLE pillarbox_earlier;

CREATE INDEX IF NOT EXISTS pillarbox_inbox_effect_event ON pillarbox_inbox_effect (event_id);

CREATE INDEX IF NOT EXISTS pillarbox_inbox_effect_state ON pillarbox_inbox_effect (state, started_at);

PRAGMA legacy_alter_table = OFF;
