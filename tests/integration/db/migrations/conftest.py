from tests.support.cli.fixtures import inline  # noqa: F401
from tests.support.outbox.shop_fixtures import async_engine, engine, reader, shops  # noqa: F401
