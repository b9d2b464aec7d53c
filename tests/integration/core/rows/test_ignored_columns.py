"""A write that changes only ignored columns rebuilds nothing. Every other column counts."""

from collections.abc import Callable

import pytest

from pillarbox import PillarboxError
from pillarbox.core.rows.installation import require_triggers
from tests.support.databases.migrations import on_databases
from tests.support.outbox.catalog import Brand, Catalog, Product, Review, Tag

pytestmark = pytest.mark.matrix("each_case_and_database")
SERVERS = ("postgres", "mysql", "mysql57", "mariadb")


@pytest.fixture
def catalog(create_catalog: Callable[..., Catalog]) -> Catalog:
    catalog = create_catalog(ignore=[Review.stars])
    catalog.execute("INSERT INTO products (id, name) VALUES (1, 'a'), (2, 'b')", "INSERT INTO reviews VALUES (1, 1, 0)")
    catalog.assert_exact()
    return catalog


def is_marked(catalog: Catalog, statement: str) -> bool:
    catalog.execute("DELETE FROM pillarbox_marker", statement)
    return bool(catalog.execute("SELECT 1 FROM pillarbox_marker"))


@on_databases(*SERVERS)
def test_only_a_change_of_another_column_is_marked_also_after_a_migration(catalog: Catalog) -> None:
    sale = "UPDATE reviews SET stars = stars + 1"
    assert not is_marked(catalog, sale)
    assert is_marked(catalog, f"{sale}, product_id = 2")

    catalog.execute("ALTER TABLE reviews ADD note VARCHAR(9), ADD weight FLOAT, ADD details JSON")
    require_triggers(catalog.builder)
    assert is_marked(catalog, f"{sale}, note = 'a', weight = 1.0000001, details = '{{}}'")

    catalog.box.install()
    assert not is_marked(catalog, sale)
    for change in ("note = 'A'", "note = 'A '", "note = NULL", "weight = 1.0000002", "details = '[]'"):
        assert is_marked(catalog, f"{sale}, {change}"), change
    assert not is_marked(catalog, sale)
    assert is_marked(catalog, "INSERT INTO reviews (id, product_id, stars) VALUES (2, 1, 1)")
    assert is_marked(catalog, "DELETE FROM reviews WHERE id = 2")
    if catalog.engine.name == "postgresql":
        assert is_marked(catalog, "TRUNCATE reviews")


@on_databases("mysql", "mariadb")
def test_an_invisible_column_counts_like_any_other(catalog: Catalog) -> None:
    catalog.execute("ALTER TABLE reviews ADD secret INT INVISIBLE")
    catalog.box.install()
    assert not is_marked(catalog, "UPDATE reviews SET stars = 1")
    assert is_marked(catalog, "UPDATE reviews SET stars = 2, secret = 1")


@on_databases(*SERVERS)
def test_an_ignored_column_and_its_table_can_be_replaced(catalog: Catalog) -> None:
    catalog.execute("ALTER TABLE reviews DROP COLUMN stars, ADD rating INT")
    assert is_marked(catalog, "UPDATE reviews SET rating = 1")

    catalog.execute("ALTER TABLE reviews ADD stars INT", "ALTER TABLE reviews RENAME TO opinions")
    assert is_marked(catalog, "UPDATE opinions SET rating = 2")


@on_databases("postgres", "mysql")
def test_ignored_columns_of_the_published_model_and_of_a_listed_one(create_catalog: Callable[..., Catalog]) -> None:
    catalog = create_catalog(depends_on=[Brand, Tag], ignore=[Product.name, Product.views, Brand.name])
    catalog.execute("INSERT INTO brands VALUES (1, 'a')", "INSERT INTO products (id, name) VALUES (1, 'a')")
    catalog.execute("INSERT INTO tags VALUES (1, 'a')")
    assert not is_marked(catalog, "UPDATE products SET name = 'b', views = 1")
    assert is_marked(catalog, "UPDATE tags SET name = 'b'")
    assert not is_marked(catalog, "UPDATE brands SET name = 'b'")
    assert is_marked(catalog, "UPDATE products SET brand_id = 1")


@on_databases("postgres")
def test_a_partitioned_table_ignores_columns_and_a_domain_is_refused(catalog: Catalog) -> None:
    catalog.execute(
        "DROP TABLE reviews",
        "CREATE DOMAIN rating AS int NOT NULL",
        "CREATE TABLE reviews (id int, product_id int, stars rating) PARTITION BY HASH (id)",
    )
    with pytest.raises(PillarboxError, match=r"PB-210.*stars is a domain"):
        catalog.box.install()

    catalog.execute("ALTER TABLE reviews ALTER stars TYPE int")
    catalog.box.install()
    catalog.execute(
        "CREATE TABLE every_review (stars int, product_id int, id int)",
        "ALTER TABLE reviews ATTACH PARTITION every_review FOR VALUES WITH (MODULUS 1, REMAINDER 0)",
        "INSERT INTO reviews VALUES (1, 1, 1)",
        "ALTER TABLE reviews ALTER stars TYPE bigint",
    )
    assert not is_marked(catalog, "UPDATE reviews SET stars = 2")
    assert is_marked(catalog, "UPDATE reviews SET product_id = 2")

    catalog.execute("ALTER TABLE reviews ALTER stars TYPE rating")
    with pytest.raises(PillarboxError, match="stars is a domain"):
        catalog.box.install()


@on_databases("sqlite")
@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"ignore": [Product.id]}, "identifies or links"),
        ({"ignore": [Product.brand_id]}, "identifies or links"),
        ({"ignore": [Review.product_id]}, "identifies or links"),
        ({"ignore": [Product.name], "key": "name"}, "identifies or links"),
        ({"ignore": [Tag.name], "depends_on": []}, "is not watched"),
        ({"ignore": [Product.tags]}, "such as"),
        ({"ignore": ["name"]}, "such as"),
        ({"ignore": Product.name}, "a list"),
    ],
)
def test_a_column_that_cannot_be_ignored_is_refused(
    create_catalog: Callable[..., Catalog], options: dict, reason: str
) -> None:
    with pytest.raises(PillarboxError, match="PB-001") as refusal:
        create_catalog(**options)
    assert reason in refusal.value.fix
