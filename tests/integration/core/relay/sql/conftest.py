from tests.support.outbox.fixtures import outbox, shared_outbox  # noqa: F401
