-- Revision 3: the tables for publishing a model's rows.

CREATE TABLE IF NOT EXISTS pillarbox_publication (
    publication VARCHAR(100) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
    builder VARCHAR(64) CHARACTER SET ascii COLLATE ascii_bin,
    seen_at DATETIME(6),
    checked_at DATETIME(6),
    problem MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    PRIMARY KEY (publication)
) ENGINE=InnoDB ROW_FORMAT=DYNAMIC;

CREATE TABLE IF NOT EXISTS pillarbox_marker (
    publication VARCHAR(100) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
    priority SMALLINT NOT NULL,
    marker_id BIGINT NOT NULL,
    source VARCHAR(32) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
    row_key MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    marked_at DATETIME(6) NOT NULL,
    error MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    PRIMARY KEY (publication, priority, marker_id)
) ENGINE=InnoDB ROW_FORMAT=DYNAMIC;

CREATE TABLE IF NOT EXISTS pillarbox_ledger (
    publication VARCHAR(100) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
    row_key VARCHAR(600) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    digest VARCHAR(32) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
    event_id VARCHAR(36) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
    deletion MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    deletion_digest VARCHAR(32) CHARACTER SET ascii COLLATE ascii_bin,
    PRIMARY KEY (publication, row_key),
    INDEX pillarbox_deletion (deletion_digest)
) ENGINE=InnoDB ROW_FORMAT=DYNAMIC;
