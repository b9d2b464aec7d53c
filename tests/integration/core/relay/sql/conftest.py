from tests.integration.outbox_fixtures import outbox, shared_outbox  # noqa: F401
