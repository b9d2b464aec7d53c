-- Revision 2, for the earlier formats of revision 1 only. See earlier_formats.py.

-- MySQL has conditions only in stored programs, so a prepared statement makes each change if it is needed.
SET @change = IF(
    EXISTS (
        SELECT 1 FROM information_schema.columns
        WHERE table_schema = DATABASE() AND table_name = 'pillarbox_inbox_event' AND column_name = 'applied_at' AND is_nullable = 'YES'
    ),
    'DO 0',
    'ALTER TABLE pillarbox_inbox_event
        MODIFY applied_at DATETIME(6)'
);

PREPARE change_table FROM @change;

EXECUTE change_table;

SET @change = IF(
    EXISTS (
        SELECT 1 FROM information_schema.columns
        WHERE table_schema = DATABASE() AND table_name = 'pillarbox_inbox_hold' AND column_name = 'is_shared'
    ),
    'DO 0',
    'ALTER TABLE pillarbox_inbox_hold
        ADD COLUMN is_shared BOOL NOT NULL DEFAULT false AFTER is_retry'
);

PREPARE change_table FROM @change;

EXECUTE change_table;

SET @change = IF(
    EXISTS (
        SELECT 1 FROM information_schema.columns
        WHERE table_schema = DATABASE() AND table_name = 'pillarbox_inbox_parked' AND column_name = 'conflicting_since'
    ),
    'DO 0',
    'ALTER TABLE pillarbox_inbox_parked
        ADD COLUMN conflicting_since DATETIME(6) AFTER regular_retry_at'
);

PREPARE change_table FROM @change;

EXECUTE change_table;

SET @change = IF(
    EXISTS (
        SELECT 1 FROM information_schema.columns
        WHERE table_schema = DATABASE() AND table_name = 'pillarbox_inbox_repair' AND column_name = 'new_event_id'
    ),
    'DO 0',
    'ALTER TABLE pillarbox_inbox_repair
        ADD COLUMN new_event_id VARCHAR(100) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin'
);

PREPARE change_table FROM @change;

EXECUTE change_table;

UPDATE pillarbox_inbox_repair SET new_event_id = reason, reason = '' WHERE action = 'rename' AND new_event_id IS NULL;

SET @change = IF(
    EXISTS (
        SELECT 1 FROM information_schema.statistics
        WHERE table_schema = DATABASE() AND table_name = 'pillarbox_inbox_repair' AND index_name = 'pillarbox_inbox_repair_time'
    ),
    'DO 0',
    'ALTER TABLE pillarbox_inbox_repair
        ADD INDEX pillarbox_inbox_repair_time (acted_at)'
);

PREPARE change_table FROM @change;

EXECUTE change_table;

SET @change = IF(
    EXISTS (
        SELECT 1 FROM information_schema.statistics
        WHERE table_schema = DATABASE() AND table_name = 'pillarbox_inbox_erasure' AND index_name = 'pillarbox_inbox_erasure_time'
    ),
    'DO 0',
    'ALTER TABLE pillarbox_inbox_erasure
        ADD INDEX pillarbox_inbox_erasure_time (erased_at)'
);

PREPARE change_table FROM @change;

EXECUTE change_table;

SET @change = IF(
    EXISTS (
        SELECT 1 FROM information_schema.columns
        WHERE table_schema = DATABASE() AND table_name = 'pillarbox_inbox_subscription' AND column_name = 'log_name'
    ),
    'DO 0',
    'ALTER TABLE pillarbox_inbox_subscription
        ADD COLUMN log_name VARCHAR(100) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
        ADD COLUMN next_offset BIGINT NOT NULL,
        DROP PRIMARY KEY,
        ADD PRIMARY KEY (consumer, source, log_name)'
);

PREPARE change_table FROM @change;

EXECUTE change_table;

SET @change = IF(
    EXISTS (
        SELECT 1 FROM information_schema.columns
        WHERE table_schema = DATABASE() AND table_name = 'pillarbox_inbox_lease' AND column_name = 'token'
    ),
    'DO 0',
    'ALTER TABLE pillarbox_inbox_lease
        CHANGE claim token VARCHAR(32) CHARACTER SET ascii COLLATE ascii_bin NOT NULL'
);

PREPARE change_table FROM @change;

EXECUTE change_table;

-- This column shows that the script has finished, so it comes last.
SET @change = IF(
    EXISTS (
        SELECT 1 FROM information_schema.columns
        WHERE table_schema = DATABASE() AND table_name = 'pillarbox_inbox_effect' AND column_name = 'token'
    ),
    'DO 0',
    'ALTER TABLE pillarbox_inbox_effect
        CHANGE claim token VARCHAR(32) CHARACTER SET ascii COLLATE ascii_bin NOT NULL'
);

PREPARE change_table FROM @change;

EXECUTE change_table;

DEALLOCATE PREPARE change_table;
