-- Revision 4: record the outbox's database, each Kafka topic's number of partitions, and the triggers' state.

ALTER TABLE pillarbox_state ADD COLUMN home TEXT;

ALTER TABLE pillarbox_state ADD COLUMN topic_partitions TEXT;

ALTER TABLE pillarbox_publication ADD COLUMN trigger_state TEXT;
