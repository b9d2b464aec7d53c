-- Revision 4: record the outbox's database, each Kafka topic's number of partitions, and the triggers' state.

-- The ledger's entries for deleted public IDs are not needed any more. This uses the index pillarbox_deletion.
DELETE FROM pillarbox_ledger WHERE deletion_digest >= 'x';

ALTER TABLE pillarbox_state ADD COLUMN home TEXT;

ALTER TABLE pillarbox_state ADD COLUMN topic_partitions TEXT;

ALTER TABLE pillarbox_publication ADD COLUMN trigger_state TEXT;
