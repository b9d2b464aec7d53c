-- Revision 4: record the outbox's database, and the number of partitions of each Kafka topic.

ALTER TABLE pillarbox_state ADD COLUMN home TEXT;

ALTER TABLE pillarbox_state ADD COLUMN topic_partitions TEXT;
