"""Device alarms that go through an outbox, and routine readings that bypass it. See README.md."""
