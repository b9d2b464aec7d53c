-- Revision 1: create the archive. db/schema.py describes the tables and their columns.

CREATE TABLE IF NOT EXISTS pillarbox_archive (
    event_id VARCHAR(36) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
    id BIGINT NOT NULL,
    event_type VARCHAR(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    schema_version INTEGER NOT NULL,
    aggregate_type VARCHAR(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    aggregate_id VARCHAR(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    event_key VARCHAR(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    destination VARCHAR(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    routing_key VARCHAR(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    more_destinations MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    headers MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    content_type VARCHAR(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    payload LONGBLOB NOT NULL,
    occurred_at DATETIME(6) NOT NULL,
    recorded_at DATETIME(6) NOT NULL,
    archived_at DATETIME(6) NOT NULL,
    PRIMARY KEY (event_id)
) ENGINE=InnoDB ROW_FORMAT=DYNAMIC;

CREATE TABLE IF NOT EXISTS pillarbox_archive_delivery (
    event_id VARCHAR(36) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
    destination_no SMALLINT NOT NULL,
    state VARCHAR(16) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
    ended_at DATETIME(6) NOT NULL,
    relay VARCHAR(64) CHARACTER SET ascii COLLATE ascii_bin,
    token BIGINT,
    broker_partition INTEGER,
    broker_offset BIGINT,
    error MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    PRIMARY KEY (event_id, destination_no)
) ENGINE=InnoDB ROW_FORMAT=DYNAMIC;
