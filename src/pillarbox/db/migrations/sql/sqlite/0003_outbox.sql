-- Revision 3: the tables for publishing a model's rows.

CREATE TABLE IF NOT EXISTS pillarbox_publication (
    publication VARCHAR(100) NOT NULL,
    builder VARCHAR(64),
    seen_at DATETIME,
    checked_at DATETIME,
    problem TEXT,
    PRIMARY KEY (publication)
) WITHOUT ROWID;

CREATE TABLE IF NOT EXISTS pillarbox_marker (
    publication VARCHAR(100) NOT NULL,
    priority SMALLINT NOT NULL,
    marker_id BIGINT NOT NULL,
    source VARCHAR(32) NOT NULL,
    row_key TEXT NOT NULL,
    marked_at DATETIME NOT NULL,
    error TEXT,
    PRIMARY KEY (publication, priority, marker_id)
) WITHOUT ROWID;

CREATE TABLE IF NOT EXISTS pillarbox_ledger (
    publication VARCHAR(100) NOT NULL,
    row_key VARCHAR(600) NOT NULL,
    digest VARCHAR(32) NOT NULL,
    event_id VARCHAR(36) NOT NULL,
    deletion TEXT,
    deletion_digest VARCHAR(32),
    PRIMARY KEY (publication, row_key)
) WITHOUT ROWID;

CREATE INDEX IF NOT EXISTS pillarbox_deletion ON pillarbox_ledger (deletion_digest);
