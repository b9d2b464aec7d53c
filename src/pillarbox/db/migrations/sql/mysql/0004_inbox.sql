-- Revision 4: record the inbox's database.

ALTER TABLE pillarbox_inbox_pruning ADD COLUMN home MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin;
