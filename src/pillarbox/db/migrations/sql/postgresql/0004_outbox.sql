-- Revision 4: record the outbox's database, each Kafka topic's number of partitions, and the triggers' state.

ALTER TABLE pillarbox_state ADD COLUMN IF NOT EXISTS home TEXT;

ALTER TABLE pillarbox_state ADD COLUMN IF NOT EXISTS topic_partitions TEXT;

ALTER TABLE pillarbox_publication ADD COLUMN IF NOT EXISTS trigger_state TEXT;
