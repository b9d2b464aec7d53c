-- Revision 1: create the archive. db/schema.py describes the tables and their columns.

CREATE TABLE IF NOT EXISTS pillarbox_archive (
    event_id VARCHAR(36) COLLATE "C" NOT NULL,
    id BIGINT NOT NULL,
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
    archived_at TIMESTAMP(6) WITH TIME ZONE NOT NULL,
    PRIMARY KEY (event_id)
);

CREATE TABLE IF NOT EXISTS pillarbox_archive_delivery (
    event_id VARCHAR(36) COLLATE "C" NOT NULL,
    destination_no SMALLINT NOT NULL,
    state VARCHAR(16) COLLATE "C" NOT NULL,
    ended_at TIMESTAMP(6) WITH TIME ZONE NOT NULL,
    relay VARCHAR(64),
    token BIGINT,
    broker_partition INTEGER,
    broker_offset BIGINT,
    error TEXT,
    PRIMARY KEY (event_id, destination_no)
);
