from tests.integration.shop_fixtures import engine, shops  # noqa: F401
