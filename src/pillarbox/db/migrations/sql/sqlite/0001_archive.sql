-- Revision 1: create the archive. db/schema.py describes the tables and their columns.

CREATE TABLE IF NOT EXISTS pillarbox_archive (
    event_id VARCHAR(36) NOT NULL,
    id INTEGER NOT NULL,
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
    archived_at DATETIME NOT NULL,
    PRIMARY KEY (event_id)
);

CREATE TABLE IF NOT EXISTS pillarbox_archive_delivery (
    event_id VARCHAR(36) NOT NULL,
    destination_no SMALLINT NOT NULL,
    state VARCHAR(16) NOT NULL,
    ended_at DATETIME NOT NULL,
    relay VARCHAR(64),
    token BIGINT,
    broker_partition INTEGER,
    broker_offset BIGINT,
    error TEXT,
    PRIMARY KEY (event_id, destination_no)
);
