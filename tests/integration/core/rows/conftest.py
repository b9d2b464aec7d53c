from collections.abc import Callable, Iterator

import pytest

from tests.support.outbox.catalog import Catalog


@pytest.fixture
def create_catalog(database_url: str) -> Iterator[Callable[..., Catalog]]:
    catalogs = []

    def create(*arguments, **options) -> Catalog:
        catalogs.append(Catalog(database_url, *arguments, **options))
        return catalogs[-1]

    yield create
    for catalog in catalogs:
        catalog.engine.dispose()


@pytest.fixture
def catalog(create_catalog: Callable[..., Catalog]) -> Catalog:
    """Two products of one brand, which are published. The first has a tag and a review."""
    catalog = create_catalog()
    catalog.execute(
        "INSERT INTO brands VALUES (1, 'acme')",
        "INSERT INTO tags VALUES (1, 'new')",
        "INSERT INTO products (id, name, brand_id) VALUES (1, 'lamp', 1), (2, 'desk', 1)",
        "INSERT INTO links VALUES (1, 1)",
        "INSERT INTO reviews VALUES (1, 1, 5)",
    )
    catalog.assert_exact()
    return catalog
