"""The builder turns each committed change of a SQLAlchemy model into an event."""

import asyncio
from collections import Counter
from collections.abc import Callable
from uuid import UUID, uuid4

import pytest
from sqlalchemy import CHAR, Date, Enum, Integer, String, TypeDecorator, Uuid, event, func, insert, select, text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, object_session, with_loader_criteria

from pillarbox import Event, Pillarbox, PillarboxError
from pillarbox.db.markers import FORCED_ROW, Priority
from pillarbox.testing import OutboxRecorder
from services.waiting import wait_until
from tests.support.databases.migrations import on_databases
from tests.support.outbox.catalog import (
    DEPENDS_ON,
    ROUTES,
    Book,
    Catalog,
    Product,
    Review,
    create_builder,
    create_tables,
    to_event,
)
from tests.support.outbox.shop import open_async_engine, open_engine

SERVERS = ("postgres", "mysql", "mysql57", "mariadb")


def insert_products(catalog: Catalog, keys: range, **values: object) -> None:
    with catalog.engine.begin() as connection:
        connection.execute(insert(Product), [{"id": key, "name": "many", **values} for key in keys])


@pytest.mark.matrix("each_case_and_database")
def test_each_change_of_a_row_or_its_relations_reaches_the_copy(catalog: Catalog) -> None:
    for statement in (
        "UPDATE products SET name = 'LAMP' WHERE id = 1",
        "UPDATE brands SET name = 'ACME'",
        "UPDATE tags SET name = 'old'",
        "UPDATE links SET product_id = 2",
        "UPDATE reviews SET product_id = 2",
        "UPDATE products SET id = 3 WHERE id = 1",
        "DELETE FROM links",
        "DELETE FROM products WHERE id = 3",
    ):
        before = catalog.copy()
        catalog.execute(statement)
        catalog.assert_exact()
        assert catalog.copy() != before, statement


@pytest.mark.matrix("each_case_and_database")
@on_databases("sqlite", "postgres", "mysql")
def test_a_related_row_can_leave_its_parent_and_have_a_negative_key(catalog: Catalog) -> None:
    catalog.execute("DROP TABLE reviews", "CREATE TABLE reviews (id INT PRIMARY KEY, product_id INT, stars INT)")
    catalog.box.install()
    catalog.assert_exact()
    for statement in (
        "INSERT INTO products (id, name) VALUES (-1, 'sample')",
        "INSERT INTO reviews VALUES (1, NULL, 5)",
        "UPDATE reviews SET product_id = -1",
        "UPDATE reviews SET product_id = NULL",
        "DELETE FROM reviews",
    ):
        catalog.execute(statement)
        catalog.builder.build(Priority.LIVE)
        assert catalog.copy() == catalog.rows(), statement


def test_a_subclass_and_its_own_table_are_published(catalog: Catalog) -> None:
    with Session(catalog.engine) as session, session.begin():
        session.add(Book(id=7, pages=10))
    catalog.assert_exact()
    catalog.execute("UPDATE books SET pages = 11")
    catalog.assert_exact()
    assert catalog.copy()["7"]["pages"] == 11


def test_an_unchanged_row_adds_no_event(catalog: Catalog) -> None:
    catalog.execute("UPDATE products SET name = name", "UPDATE brands SET name = name")
    catalog.assert_exact()
    assert len(catalog.events()) == 2


@on_databases("sqlite")
def test_a_change_of_any_part_of_an_event_is_published(create_catalog: Callable[..., Catalog]) -> None:
    parts = {"type": "changed", "key": "first"}
    catalog = create_catalog(lambda _product, _deleted: Event({}, **parts))
    insert_products(catalog, range(1, 2))
    catalog.builder.build_all()

    changes = {"type": "item.changed", "version": 2, "key": "next", "aggregate": ("shelf", 1), "headers": {"a": "b"}}
    for count, (name, value) in enumerate(changes.items(), 2):
        parts[name] = value
        list(catalog.builder.check())
        assert len(catalog.events()) == count, name


@on_databases("sqlite")
def test_a_marker_of_an_earlier_declaration_causes_a_check(catalog: Catalog) -> None:
    catalog.execute("UPDATE brands SET name = 'new'", "UPDATE pillarbox_marker SET source = 'an earlier path'")
    catalog.assert_exact()


@pytest.mark.matrix("each_case_and_database")
@on_databases("postgres", "mysql")
def test_no_other_builder_can_run_while_a_row_is_read(create_catalog: Callable[..., Catalog]) -> None:
    free_locks = []

    def look_at_the_lock(product: Product, deleted: bool) -> Event:
        if not deleted:
            free_locks.append(catalog.execute("SELECT 1 FROM pillarbox_publication FOR UPDATE SKIP LOCKED"))
        return to_event(product, deleted)

    catalog = create_catalog(look_at_the_lock)
    insert_products(catalog, range(1, 2))
    catalog.assert_exact()
    assert free_locks == [[], []]  # The live change, and the first check.


@on_databases("sqlite")
def test_a_forced_row_that_fails_once_is_still_published(create_catalog: Callable[..., Catalog]) -> None:
    errors = []

    def fail_once(product: Product, deleted: bool) -> Event:
        if errors and not deleted:
            raise errors.pop()
        return to_event(product, deleted)

    catalog = create_catalog(fail_once)
    insert_products(catalog, range(1, 2))
    catalog.assert_exact()

    errors.append(TimeoutError())
    with catalog.builder.lock() as tables:
        tables.mark(Priority.BACKFILL, FORCED_ROW, ["1"])
    catalog.assert_exact()
    assert (errors, len(catalog.events())) == ([], 2)

    errors.append(TimeoutError())
    list(catalog.builder.check(force=True))
    catalog.assert_exact()
    assert (errors, len(catalog.events())) == ([], 3)


@on_databases("sqlite")
def test_oversized_rows_fail_in_one_batch(create_catalog: Callable[..., Catalog]) -> None:
    def describe_at_length(product: Product, deleted: bool) -> Event:
        return Event("" if deleted else "x" * 1000 * (product.id % 2), type="changed")

    catalog = create_catalog(describe_at_length, box_options={"max_payload_bytes": 1000})
    insert_products(catalog, range(100))
    statements = []
    event.listen(catalog.engine, "before_cursor_execute", lambda *arguments: statements.append(arguments[2]))
    catalog.builder.build(Priority.LIVE)

    assert catalog.builder.counts == Counter(changed=50, failed=50)
    assert catalog.builder.last_failure[1].code == "PB-012"
    assert len(statements) < 50


@on_databases("sqlite")
@pytest.mark.parametrize("cached", [Product, Review])
def test_a_cache_of_all_sessions_is_refused_until_it_is_removed(catalog: Catalog, cached: type) -> None:
    results = []

    def answer_from_cache(state):
        if state.bind_mapper.class_ is not cached:
            return None
        if not results:
            results.append(state.invoke_statement().freeze())
        return results[0]()

    catalog.execute("UPDATE products SET name = 'new'")
    event.listen(Session, "do_orm_execute", answer_from_cache)
    try:
        catalog.builder.build_all()
    finally:
        event.remove(Session, "do_orm_execute", answer_from_cache)

    assert "as a cache does" in catalog.builder.last_failure[1].message
    assert len(catalog.events()) == 2
    catalog.assert_exact()


@pytest.mark.matrix("once")
@on_databases(*SERVERS)
def test_an_open_transaction_neither_blocks_the_builder_nor_is_missed(catalog: Catalog) -> None:
    insert_products(catalog, range(10, 610), brand_id=1)
    catalog.assert_exact()
    with catalog.engine.begin() as slow:
        slow.execute(text("UPDATE products SET name = 'slow' WHERE id = 1"))
        slow.execute(text("INSERT INTO links VALUES (2, 1)"))
        catalog.execute("UPDATE products SET name = 'quick' WHERE id IN (10, 11, 12)")
        catalog.builder.build_all()
        assert (catalog.copy()["1"]["name"], catalog.copy()["10"]["name"]) == ("lamp", "quick")
    catalog.assert_exact()


@pytest.mark.matrix("once")
def test_a_live_change_goes_before_the_many_rows_of_a_related_change(catalog: Catalog) -> None:
    insert_products(catalog, range(10, 610), brand_id=1)
    catalog.assert_exact()
    before = len(catalog.events())

    catalog.execute("UPDATE brands SET name = 'ACME'")
    catalog.builder.build(Priority.LIVE)
    catalog.execute("UPDATE products SET name = 'live' WHERE id = 609")
    catalog.assert_exact()
    assert catalog.events()[before][0] == "609"
    assert len(catalog.events()) == before + 602


def test_a_failing_row_delays_no_other_and_is_retried(create_catalog: Callable[..., Catalog]) -> None:
    is_fixed = False

    def fail(product: Product, deleted: bool) -> Event:
        if product.id == 3 and not is_fixed:
            raise ValueError("a bug")
        if product.id == 5 and not is_fixed:
            return Event({}, type="unrouted")
        if product.id == 7 and not is_fixed and not deleted:
            object_session(product).execute(text("SELECT nothing_at_all"))
        return to_event(product, deleted)

    catalog = create_catalog(fail)
    insert_products(catalog, range(1, 10))
    catalog.builder.build_all()
    assert sorted(catalog.copy()) == ["1", "2", "4", "6", "8", "9"]
    errors = dict(catalog.execute("SELECT row_key, error FROM pillarbox_marker"))
    assert ("a bug" in errors["3"], "PB-014" in errors["5"], "nothing_at_all" in errors["7"]) == (True, True, True)

    is_fixed = True
    catalog.assert_exact()
    assert not catalog.builder.find_priorities()


@pytest.mark.matrix("once")
def test_a_row_that_keeps_failing_has_one_marker_and_each_failure_gets_its_turn(catalog: Catalog) -> None:
    insert_products(catalog, range(10, 260), name="invalid")
    for _ in range(2):
        catalog.execute("UPDATE products SET name = name")
        list(catalog.builder.check())
        catalog.builder.build_all()
        assert catalog.execute("SELECT COUNT(*) FROM pillarbox_marker") == [(250,)]

    [(last,)] = catalog.execute("SELECT row_key FROM pillarbox_marker ORDER BY marker_id DESC LIMIT 1")
    catalog.execute(
        f"UPDATE products SET name = 'valid' WHERE id = {last}", "DELETE FROM pillarbox_marker WHERE error IS NULL"
    )
    catalog.builder.build_all()
    assert last in catalog.copy()


@on_databases("sqlite")
def test_batches_keep_to_the_limits_of_a_transaction(create_catalog: Callable[..., Catalog]) -> None:
    catalog = create_catalog(box_options={"max_events": 7})
    insert_products(catalog, range(1, 50))
    catalog.assert_exact()
    assert catalog.builder.counts == Counter(changed=49, compared=49)


@on_databases("sqlite")
def test_an_undeclared_read_is_refused_with_the_exact_declaration(create_catalog: Callable[..., Catalog]) -> None:
    def count_reviews(product: Product, deleted: bool) -> Event:
        return Event(object_session(product).scalar(select(func.count(Review.id))), type="changed")

    cases = [
        (to_event, "['tags', 'reviews', 'brand']", ["tags", "reviews"]),
        (count_reviews, "[<the model of reviews>]", []),
    ]
    for key, (function, expected, declared) in enumerate(cases):
        catalog = create_catalog(function, key="id", depends_on=declared)
        insert_products(catalog, range(key, key + 1))
        catalog.builder.build_all()
        _, error = catalog.builder.last_failure
        assert error.code == "PB-211"
        assert f"depends_on={expected}" in error.fix
        assert not catalog.events()


@on_databases("sqlite", "postgres", "mysql")
def test_an_engine_in_autocommit_mode_loses_no_marker(catalog: Catalog) -> None:
    engine = open_engine(catalog.url, isolation_level="AUTOCOMMIT")
    catalog.execute("UPDATE products SET name = 'new'")
    builder = create_builder(catalog.box, engine)
    if engine.name == "sqlite":
        with pytest.raises(PillarboxError, match="AUTOCOMMIT"):
            builder.build_all()
        builder = catalog.builder

    builder.build_all()
    assert catalog.copy() == catalog.rows()
    engine.dispose()


@on_databases("sqlite")
def test_a_published_subclass_deletes_no_row_of_another_class(catalog: Catalog) -> None:
    box = Pillarbox(catalog.engine, broker="database", routes=ROUTES)
    box.publish(Book, to_event, depends_on=DEPENDS_ON)
    box.install()
    builder = create_builder(box, catalog.engine)
    for statements in (
        ["UPDATE products SET name = 'not a book'"],
        ["INSERT INTO products (id, kind, name) VALUES (3, 'book', '')", "INSERT INTO books VALUES (3, 9)"],
        ["DELETE FROM books", "DELETE FROM products WHERE id = 3"],
    ):
        catalog.execute(*statements)
        builder.build_all()
    assert [(key, kind) for key, kind, _ in catalog.events()[2:]] == [("3", "changed"), ("3", "deleted")]


@on_databases("sqlite")
def test_rows_that_a_filter_of_all_sessions_hides_are_not_deleted(catalog: Catalog) -> None:
    def filter_by_tenant(state) -> None:
        state.statement = state.statement.options(with_loader_criteria(Product, Product.id == 1, include_aliases=True))

    catalog.execute("UPDATE products SET name = 'new'")
    event.listen(Session, "do_orm_execute", filter_by_tenant)
    try:
        catalog.builder.build_all()
    finally:
        event.remove(Session, "do_orm_execute", filter_by_tenant)

    assert {key: row["name"] for key, row in catalog.copy().items()} == {"1": "new", "2": "desk"}
    assert "sessionmaker" in catalog.builder.last_failure[1].fix
    catalog.assert_exact()


@pytest.mark.matrix("once")
@on_databases("postgres")
@pytest.mark.parametrize("table", ["products", "tags"])
def test_rows_that_row_level_security_hides_are_not_deleted(catalog: Catalog, table: str) -> None:
    user = f"relay_{uuid4().hex[:8]}"
    catalog.execute(
        f"CREATE USER {user} PASSWORD 'x'",
        f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {user}",
        f"GRANT ALL ON ALL SEQUENCES IN SCHEMA public TO {user}",
        f"ALTER TABLE {table} ENABLE ROW LEVEL SECURITY",
        "UPDATE products SET name = 'new'",
    )
    engine = open_engine(catalog.engine.url.set(username=user, password="x").render_as_string(hide_password=False))
    try:
        builder = create_builder(catalog.box, engine)
        with pytest.raises(PillarboxError, match=f"PB-008.*{table}") as refusal:
            builder.build_all()

        catalog.execute(refusal.value.fix.split("`")[1])
        builder.build_all()
        assert catalog.copy() == catalog.rows()
    finally:
        engine.dispose()
        catalog.execute(f"DROP OWNED BY {user}", f"DROP USER {user}")


class Guid(TypeDecorator):
    impl = CHAR(32)
    cache_ok = True

    def process_bind_param(self, value, dialect):
        return value.hex

    def process_result_value(self, value, dialect):
        return UUID(value)


def declare(url: str, key_type: object):
    class Base(DeclarativeBase):
        pass

    class Item(Base):
        __tablename__ = "items"
        id = mapped_column(key_type, primary_key=True)
        public_id: Mapped[str] = mapped_column(String(10))

    engine = open_engine(url)
    box = Pillarbox(engine, broker="database", routes=ROUTES)
    box.tables(Base.metadata)
    box.publish(Item, lambda item, deleted: Event(item.public_id, type="deleted" if deleted else "changed"), key="id")
    return engine, box, Item


@pytest.mark.parametrize(
    ("key_type", "key"), [(Uuid, uuid4()), (Guid, uuid4()), (String(20), "it's 5%?\\ é")], ids=["uuid", "own", "text"]
)
def test_each_key_type_works_and_a_deletion_keeps_other_columns(
    database_url: str, key_type: object, key: object
) -> None:
    engine, box, item_class = declare(database_url, key_type)
    item_class.metadata.create_all(engine)  # This also installs the triggers.
    builder = create_builder(box, engine)
    recorder = OutboxRecorder()
    with Session(engine) as session, session.begin():
        session.add(item_class(id=key, public_id="A-1"))
    builder.build_all()
    assert builder.counts == Counter(changed=1, compared=1)

    with recorder.listening(), engine.begin() as connection:
        connection.execute(text("DELETE FROM items"))
    deletion = recorder.one("deleted")
    assert (deletion.payload, deletion.key) == ("A-1", "it's 5%?\\ e" if isinstance(key, str) else f"items:{key}")
    item_class.metadata.drop_all(engine)
    engine.dispose()


@pytest.mark.matrix("each_case_and_database")
def test_a_primary_key_that_changes_only_its_case_is_deleted_under_its_old_name(database_url: str) -> None:
    engine, box, item_class = declare(database_url, String(20).with_variant(String(20, collation="NOCASE"), "sqlite"))
    item_class.metadata.create_all(engine)
    builder = create_builder(box, engine)
    builder.build_all()
    for statement in ("INSERT INTO items VALUES ('abc', 'old')", "UPDATE items SET id = 'ABC', public_id = 'new'"):
        with engine.begin() as connection:
            connection.execute(text(statement))
        builder.build_all()

    with engine.connect() as connection:
        events = connection.execute(text("SELECT event_key, event_type FROM pillarbox_event ORDER BY id")).all()
    engine.dispose()
    assert events == [("abc", "changed"), ("abc", "deleted"), ("abc", "changed")]


@on_databases("mysql")
def test_a_primary_key_that_would_share_an_entry_of_the_ledger_fails(database_url: str) -> None:
    engine, box, item_class = declare(database_url, String(20, collation="utf8mb4_0900_bin"))
    item_class.metadata.create_all(engine)
    builder = create_builder(box, engine)
    builder.build_all()
    for statement, expected in (
        ("INSERT INTO items VALUES ('a', ''), ('b', ''), ('b ', '')", Counter(changed=2, failed=1)),
        ("INSERT INTO items VALUES ('a ', '')", Counter(failed=1)),
        ("DELETE FROM items WHERE id LIKE '% '", Counter()),
        ("UPDATE items SET id = 'a ' WHERE id = 'a'", Counter(changed=1, deleted=1)),
        ("DELETE FROM items", Counter(deleted=2)),
    ):
        builder.counts.clear()
        with engine.begin() as connection:
            connection.execute(text(statement))
        builder.build_all([Priority.LIVE])
        assert builder.counts == expected, statement
    engine.dispose()


@on_databases("sqlite")
def test_an_empty_primary_key_is_published_under_the_default_ordering_key(database_url: str) -> None:
    engine, box, item_class = declare(database_url, String(20))
    box.publish(item_class, lambda _, deleted: Event({}, type="deleted" if deleted else "changed"), name="plain")
    item_class.metadata.create_all(engine)
    recorder = OutboxRecorder()
    with recorder.listening(), engine.begin() as connection:
        connection.execute(text("INSERT INTO items VALUES ('', 'A-1')"))
    assert recorder.one("changed").key == "plain:"
    engine.dispose()


class Shifted(TypeDecorator):
    impl = Integer
    cache_ok = True

    def process_result_value(self, value, dialect):
        return value + 1000


@on_databases("sqlite")
def test_a_key_whose_text_leads_to_another_row_is_refused(database_url: str) -> None:
    engine, box, _ = declare(database_url, Shifted)
    with pytest.raises(PillarboxError, match="changes the text of its values"):
        box.install()
    engine.dispose()


@on_databases("postgres")
def test_a_padded_key_is_not_taken_for_a_deleted_row(database_url: str) -> None:
    engine, box, item_class = declare(database_url, CHAR(8))
    item_class.metadata.create_all(engine)
    builder = create_builder(box, engine)
    builder.build_all()
    with Session(engine) as session, session.begin():
        session.add(item_class(id="short", public_id="A-1"))
    builder.build_all()
    assert builder.counts == Counter(changed=1)
    engine.dispose()


@on_databases("sqlite")
@pytest.mark.parametrize("key_type", [Date, Enum("a", "b")], ids=["date", "enum"])
def test_other_key_types_are_refused(database_url: str, key_type: object) -> None:
    engine, box, _ = declare(database_url, key_type)
    with pytest.raises(PillarboxError, match="Use an integer, text or a UUID"):
        box.install()
    engine.dispose()


def test_the_fixture_builds_inside_a_tests_outer_transaction(
    catalog: Catalog, pillarbox_outbox: OutboxRecorder
) -> None:
    with catalog.engine.connect() as connection, connection.begin() as outer:
        with Session(connection, join_transaction_mode="create_savepoint") as session:
            session.get_one(Product, 2).name = "table"
            session.commit()
        assert pillarbox_outbox.one("changed").payload["name"] == "table"
        outer.rollback()


@pytest.mark.parametrize("builds", ["fixture", "relay"])
@on_databases("sqlite", "postgres", "mysql")
def test_an_async_application_publishes(database_url: str, builds: str) -> None:
    drivers = {"sqlite": "sqlite+aiosqlite", "postgresql": "postgresql+asyncpg", "mysql": "mysql+aiomysql"}
    scheme, _, address = database_url.partition("://")
    engine = open_async_engine(f"{drivers[scheme.partition('+')[0]]}://{address}")
    box = Pillarbox(engine, broker="database", routes=ROUTES, run_relay=True)
    box.publish(Product, to_event, depends_on=["brand", "tags", "reviews"])
    plain = open_engine(database_url)
    create_tables(plain)
    box.install()

    async def write() -> None:
        async with AsyncSession(engine) as session, session.begin():
            session.add(Product(id=1, reviews=[Review(id=1, stars=4)]))

    def count_sent() -> int:
        with plain.connect() as connection:
            return connection.scalar(text("SELECT COUNT(*) FROM pillarbox_receipt"))

    if builds == "fixture":
        recorder = OutboxRecorder()
        with recorder.listening():
            asyncio.run(write())
        assert recorder.one("changed").payload["stars"] == [4]
    else:
        with box.running():
            asyncio.run(write())
            wait_until(lambda: count_sent() == 1)
    plain.dispose()
