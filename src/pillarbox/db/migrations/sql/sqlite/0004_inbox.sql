-- Revision 4: record the inbox's database.

ALTER TABLE pillarbox_inbox_pruning ADD COLUMN home TEXT;
