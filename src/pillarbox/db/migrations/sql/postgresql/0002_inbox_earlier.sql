-- Revision 2, for the earlier formats of revision 1 only. See earlier_formats.py.

DO $$
BEGIN
  IF EXISTS (SELECT FROM pg_attribute WHERE attrelid = 'pillarbox_inbox_effect'::regclass AND attname = 'token') THEN
    RETURN;
  END IF;
  ALTER TABLE pillarbox_inbox_event ALTER COLUMN applied_at DROP NOT NULL;
  ALTER TABLE pillarbox_inbox_hold ADD COLUMN IF NOT EXISTS is_shared BOOLEAN DEFAULT false NOT NULL;
  ALTER TABLE pillarbox_inbox_parked ADD COLUMN IF NOT EXISTS conflicting_since TIMESTAMP(6) WITH TIME ZONE;
  ALTER TABLE pillarbox_inbox_repair ADD COLUMN IF NOT EXISTS new_event_id VARCHAR(100);
  UPDATE pillarbox_inbox_repair SET new_event_id = reason, reason = '' WHERE action = 'rename' AND new_event_id IS NULL;
  CREATE INDEX IF NOT EXISTS pillarbox_inbox_repair_time ON pillarbox_inbox_repair (acted_at);
  CREATE INDEX IF NOT EXISTS pillarbox_inbox_erasure_time ON pillarbox_inbox_erasure (erased_at);
  ALTER TABLE pillarbox_inbox_subscription
    ADD COLUMN IF NOT EXISTS log_name VARCHAR(100) COLLATE "C" DEFAULT '' NOT NULL,
    ADD COLUMN IF NOT EXISTS next_offset BIGINT DEFAULT 0 NOT NULL;
  ALTER TABLE pillarbox_inbox_subscription
    ALTER COLUMN log_name DROP DEFAULT,
    ALTER COLUMN next_offset DROP DEFAULT,
    DROP CONSTRAINT pillarbox_inbox_subscription_pkey,
    ADD PRIMARY KEY (consumer, source, log_name);
  ALTER TABLE pillarbox_inbox_lease RENAME COLUMN claim TO token;
  ALTER TABLE pillarbox_inbox_effect RENAME COLUMN claim TO token;
END $$;
