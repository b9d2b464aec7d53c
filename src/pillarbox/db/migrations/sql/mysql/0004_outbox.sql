-- Revision 4: record the outbox's database, each Kafka topic's number of partitions, and the triggers' state.

ALTER TABLE pillarbox_state ADD COLUMN home MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin;

ALTER TABLE pillarbox_state ADD COLUMN topic_partitions MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin;

ALTER TABLE pillarbox_publication ADD COLUMN trigger_state MEDIUMTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin;
