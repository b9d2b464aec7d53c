"""The alarm that must not get lost, and the readings that have no business in an outbox. See README.md."""
