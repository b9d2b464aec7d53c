-- Revision 4: record the outbox's database, and the number of partitions of each Kafka topic.

ALTER TABLE pillarbox_state ADD COLUMN home MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin;

ALTER TABLE pillarbox_state ADD COLUMN topic_partitions MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin;
