from tests.support.outbox.shop_fixtures import async_engine, engine, reader, shops  # noqa: F401
