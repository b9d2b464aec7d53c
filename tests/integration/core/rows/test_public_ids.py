"""A copy whose key is a public ID ends exact, in whichever order the ordering keys arrive."""

import random
from collections.abc import Callable, Iterator
from contextlib import suppress
from operator import attrgetter

import pytest
from sqlalchemy import Column, String, select, text
from sqlalchemy.orm import DeclarativeBase, object_session

from pillarbox import Event, Exchange, Pillarbox
from pillarbox.core.rows.changes import fold
from pillarbox.db.markers import Priority
from pillarbox.db.schema import outbox_event
from pillarbox.errors import ConfigError
from pillarbox.ops.sql.publications import read_publications
from tests.support.databases.migrations import on_databases
from tests.support.outbox import catalog
from tests.support.outbox.items import Item, Items, write
from tests.support.outbox.shop import open_engine

SWAP = "UPDATE items SET public_id = CASE id WHEN 1 THEN 'B' ELSE 'A' END"
UNSEEN_DELETION = ("DELETE FROM items", "DELETE FROM pillarbox_marker")
KINDS = ("changed", "deleted")
STYLES = {
    "own key": {},
    "own key and more columns": {"deletion": ("public_id", "stock")},
    "no key and both IDs": {"deletion": ("id", "public_id"), "key": lambda _: None},
    "own key and any aggregate": {"aggregate": lambda item: ("shelf", item.stock % 2)},
}
each_style = pytest.mark.parametrize("style", STYLES.values(), ids=STYLES)


@pytest.fixture
def create_items(database_url: str) -> Iterator[Callable[..., Items]]:
    engine = open_engine(database_url)

    def create(**options) -> Items:
        items = Items(engine, **options)
        items.execute("INSERT INTO items VALUES (1, 'A', 1), (2, 'B', 2)")
        items.builder.build_all()
        return items

    yield create
    engine.dispose()


def read_failures(items: Items) -> dict[str, str]:
    with items.engine.connect() as connection:
        return read_publications(connection)[0].failures


@on_databases("sqlite")
@each_style
@pytest.mark.parametrize(
    "transactions",
    [
        [["UPDATE items SET public_id = 'C' WHERE id = 1"]],
        [[SWAP]],
        [[SWAP, "DELETE FROM pillarbox_marker WHERE row_key = '2'"]],
        [["DELETE FROM items WHERE id = 1", "INSERT INTO items VALUES (1, 'C', 1)"]],
        [[*UNSEEN_DELETION, "INSERT INTO items VALUES (1, 'C', 1)"]],
        [[*UNSEEN_DELETION, "INSERT INTO items VALUES (3, 'A', 3), (4, 'C', 4), (5, 'D', 5)"]],
        [["UPDATE items SET public_id = 'B' WHERE id = 1"], ["DELETE FROM items WHERE id = 1"]],
    ],
    ids=["update", "swap", "swap in two batches", "reused key", "key after truncate", "ID after truncate", "duplicate"],
)
def test_a_public_id_can_change_and_be_reused(create_items: Callable, style: dict, transactions: list) -> None:
    items = create_items(**style)
    for statements in transactions:
        items.execute(*statements)
        items.builder.build_all()
    items.check()
    items.assert_exact()


@each_style
def test_random_changes_of_public_ids_leave_an_exact_copy(create_items: Callable, style: dict) -> None:
    items = create_items(**style)
    rng = random.Random(1)
    for _ in range(6):
        for _ in range(12):
            items.execute(write(rng, items.engine.name))
            if rng.random() < 0.1:  # Only a check finds this change.
                items.execute("DELETE FROM pillarbox_marker WHERE source = ''")
            elif rng.random() < 0.4:
                items.builder.build(Priority.LIVE)
        items.check()
        items.assert_exact()
        items.assert_exact(str.upper)


@on_databases("sqlite")
@each_style
@pytest.mark.parametrize("hidden", [[3], [3, 4, 5], range(300, 303)], ids=["one", "several", "in a later batch"])
def test_a_hidden_row_does_not_delete_the_row_that_has_its_id(create_items: Callable, style: dict, hidden) -> None:
    items = create_items(**style)
    items.execute(*(f"INSERT INTO items VALUES ({key}, 'X{key}', 1)" for key in range(10, max(11, hidden[0]))))
    items.execute(*(f"INSERT INTO items VALUES ({key}, 'A', -1)" for key in hidden))
    items.assert_exact()
    list(items.builder.check(force=True))
    items.assert_exact()

    for change in ("stock = -stock WHERE id IN (1, {})", "stock = stock WHERE id <> {}", "stock = -1 WHERE id = {}"):
        items.execute(f"UPDATE items SET {change.format(hidden[0])}")
        items.assert_exact()


@on_databases("sqlite")
@each_style
def test_purging_a_hidden_row_does_not_delete_the_row_that_has_taken_its_id(
    create_items: Callable, style: dict
) -> None:
    items = create_items(**style)
    for statement in (
        "UPDATE items SET stock = -1 WHERE id = 1",
        "INSERT INTO items VALUES (3, 'A', 3)",
        "DELETE FROM items WHERE id = 1",
    ):
        items.execute(statement)
        items.assert_exact()

    assert items.execute("SELECT row_key FROM pillarbox_ledger ORDER BY row_key") == [("2",), ("3",)]


@on_databases("sqlite")
@each_style
def test_rows_that_are_hidden_shown_and_purged_at_random_keep_the_copy_exact(
    create_items: Callable, style: dict
) -> None:
    items, rng = create_items(**style), random.Random(1)
    for _ in range(150):
        key, public_id, stock = rng.randrange(5), rng.choice("AB"), rng.choice((-2, -1, 1, 2))
        items.execute(f"DELETE FROM items WHERE id = {key}")
        if rng.random() < 0.75 and (stock < 0 or public_id not in items.rows()):
            items.execute(f"INSERT INTO items VALUES ({key}, '{public_id}', {stock})")
        if rng.random() < 0.6:
            items.assert_exact()


@on_databases("sqlite")
@each_style
def test_a_purged_row_has_no_event_if_a_row_of_the_same_batch_takes_its_id(create_items: Callable, style: dict) -> None:
    items = create_items(**style)
    items.execute("UPDATE items SET stock = -1")
    items.assert_exact()
    count = len(items.events())

    items.execute("DELETE FROM items WHERE id = 1", "INSERT INTO items VALUES (3, 'A', 3)")
    items.assert_exact()
    assert [kind for _, kind, _ in items.events()[count:]] == ["item.changed"]


@pytest.mark.matrix("each_case_on_mysql_and_postgres")
def test_a_row_that_is_not_in_the_copy_never_deletes_the_row_that_has_its_id(create_items: Callable) -> None:
    items = create_items()
    for statement in ("INSERT INTO items VALUES (3, 'A', -1)", "UPDATE items SET public_id = 'B' WHERE id = 3"):
        items.execute(statement)
        items.assert_exact()
    items.execute("DELETE FROM items WHERE id = 3")
    items.assert_exact()
    assert len(items.events()) == 2


@on_databases("sqlite")
@each_style
def test_a_row_that_keeps_its_id_gets_no_deletion(create_items: Callable, style: dict) -> None:
    items = create_items(**style)
    items.execute("UPDATE items SET stock = 8 WHERE id = 1")
    items.assert_exact()
    assert [(key, kind) for key, kind, _ in items.events()[2:]] == [("a", "item.changed")]


@on_databases("sqlite")
def test_a_row_whose_id_is_empty_is_not_in_the_copy(create_items: Callable) -> None:
    items = create_items()
    items.execute("UPDATE items SET public_id = '' WHERE id = 1", "INSERT INTO items VALUES (3, '', 3)")
    items.builder.build_all()
    items.check()
    assert [(key, kind) for key, kind, _ in items.events()[2:]] == [("a", "item.deleted")]
    assert not read_failures(items)


@on_databases("sqlite")
def test_a_to_event_that_ignores_deleted_gets_an_event_for_each_change(create_items: Callable) -> None:
    items = create_items(to_event=lambda item, _: Event([item.public_id, item.stock], type="item.changed"))
    for statement in ("UPDATE items SET stock = 5 WHERE id = 1", "DELETE FROM items WHERE id = 1"):
        items.execute(statement)
        items.builder.build_all()
    assert [values for *_, values in items.events()] == [["A", 1], ["B", 2], ["A", 5], ["A", 5]]


@on_databases("sqlite")
@pytest.mark.parametrize("spelling", ["a", "Á", "A  "])
@pytest.mark.parametrize("is_taken", [False, True], ids=["same row", "other row"])
def test_ids_that_differ_in_case_accents_or_final_spaces_keep_either_copy_exact(
    create_items: Callable, spelling: str, is_taken: bool
) -> None:
    items = create_items()
    if is_taken:  # The check finds the deletion after the new row's event.
        items.execute(*UNSEEN_DELETION, f"INSERT INTO items VALUES (3, '{spelling}', 3)")
    else:
        items.execute(f"UPDATE items SET public_id = '{spelling}' WHERE id = 1")
    items.builder.build_all()
    items.check()

    items.assert_exact()
    items.assert_exact(lambda each: "A" if each == spelling else each)
    assert {key for key, *_ in items.events()} == {"a", "b"}


@on_databases("mysql")
def test_letters_that_the_default_collation_takes_for_equal_share_an_ordering_key(database_url: str) -> None:
    letters = [chr(code) for code in (*range(0x41, 0x180), *range(0x386, 0x3CF), *range(0x400, 0x460))]
    rows = " UNION ALL ".join(f"SELECT _utf8mb4'{each}' AS letter" for each in letters if each.isalpha())
    engine = open_engine(database_url)
    with engine.connect() as connection:
        groups = connection.scalars(text(f"SELECT GROUP_CONCAT(letter) FROM ({rows}) AS letters GROUP BY letter")).all()
    engine.dispose()

    assert len(groups) < 150
    assert not [group for group in groups if len(set(map(fold, group.split(",")))) > 1]


@on_databases("sqlite")
def test_an_id_that_a_deletion_has_only_as_its_ordering_key_keeps_its_spelling(create_items: Callable) -> None:
    items = create_items(deletion=())
    items.execute("UPDATE items SET public_id = 'C' WHERE id = 1")
    items.builder.build_all()
    assert [(key, kind) for key, kind, _ in items.events()[2:]] == [("A", "item.deleted"), ("C", "item.changed")]


@on_databases("sqlite")
def test_another_ordering_key_is_refused_until_it_is_removed(create_items: Callable) -> None:
    items = create_items(key=lambda _: "tenant")
    assert "Remove Event(key=" in read_failures(items)["1"]
    assert not items.events()
    items.declare(key=lambda _: None)
    items.assert_exact()


@on_databases("sqlite")
def test_a_key_must_be_an_attribute_with_a_plain_value(create_items: Callable, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Item, "pair", property(lambda item: (item.id, object())), raising=False)
    monkeypatch.setattr(Item, "method", lambda item: item.id, raising=False)
    items = create_items(copy_key="pair")
    assert "Its pair is a tuple" in read_failures(items)["1"]
    for name in ("sku", "method"):
        with pytest.raises(ConfigError, match=f"no column or property '{name}'"):
            items.declare(copy_key=name)


@on_databases("sqlite")
def test_naming_the_primary_key_keeps_the_ordering_keys_and_the_whole_deletion(create_items: Callable) -> None:
    items = create_items(copy_key="id", deletion=("id", "public_id"), key=lambda _: None)
    for statement in ("UPDATE items SET public_id = 'C' WHERE id = 1", "DELETE FROM items WHERE id = 1"):
        items.execute(statement)
        items.builder.build_all()
    assert items.events()[2:] == [
        ("items:1", "item.changed", {"public_id": "C", "stock": 1}),
        ("items:1", "item.deleted", {"id": 1, "public_id": "C"}),
    ]


@on_databases("sqlite")
def test_an_id_that_is_only_a_part_of_another_value_keeps_its_spelling(create_items: Callable) -> None:
    items = create_items(
        to_event=lambda item, deleted: Event(
            {"state": "ABSENT"} if deleted else {}, type="item.changed", key=item.public_id
        )
    )
    assert {key for key, *_ in items.events()} == {"A", "B"}


@on_databases("sqlite")
def test_a_text_primary_key_can_be_named_and_keep_another_ordering_key(database_url: str) -> None:
    base = type("Base", (DeclarativeBase,), {})
    columns = {"id": Column(String(9), primary_key=True), "tenant": Column(String(9))}
    model = type("Row", (base,), {"__tablename__": "rows", **columns})
    engine = open_engine(database_url)
    box = Pillarbox(engine, broker="database", routes=catalog.ROUTES)
    box.publish(model, lambda row, deleted: Event({"deleted": deleted}, type="changed", key=row.tenant), key="pk")
    box.install()
    base.metadata.create_all(engine)

    for statement in ("INSERT INTO rows VALUES ('01HX', 'Acme'), ('Acme', 'Acme')", "DELETE FROM rows"):
        with engine.begin() as connection:
            connection.exec_driver_sql(statement)
        catalog.create_builder(box, engine).build_all()
    with engine.connect() as connection:
        assert connection.exec_driver_sql("SELECT event_key FROM pillarbox_event").scalars().all() == ["Acme"] * 4
    engine.dispose()


def read_quietly(item: Item) -> object:
    with suppress(Exception):
        return item.public_id
    return None


@on_databases("sqlite")
@pytest.mark.parametrize(
    "read",
    [attrgetter("public_id"), read_quietly, lambda item: object_session(item).scalar(select(Item.public_id))],
    ids=["column", "caught error", "query"],
)
def test_a_deletion_that_reads_more_is_refused_at_the_installation_and_its_changes_wait(
    create_items: Callable, read: Callable
) -> None:
    items = create_items()
    items.execute(SWAP)
    with pytest.raises(ConfigError, match=r'Add key="id" to publish\(\).* key="public_id"'):
        items.declare(lambda item, _: Event(read(item), type="item.deleted"), copy_key=None)

    assert len(items.events()) == 2
    items.builder.build_all([Priority.LIVE])
    assert len(items.events()) == 6
    items.assert_exact()


@on_databases("sqlite")
def test_a_deletion_that_reads_more_only_for_real_rows_fails_them(create_items: Callable) -> None:
    def to_event(item: Item, deleted: bool) -> Event:
        return Event({7: "shelf"}[item.id] + item.public_id, type="item.deleted" if deleted else "item.changed")

    items = create_items()
    items.execute("DELETE FROM items")
    items.assert_exact()
    items.declare(to_event, copy_key=None)
    items.execute("INSERT INTO items VALUES (7, 'A', 1)")
    items.builder.build_all()
    assert 'Add key="id"' in read_failures(items)["7"]


@on_databases("sqlite")
def test_a_row_that_is_deleted_before_its_deletion_is_stored_waits_for_the_earlier_code(create_items: Callable) -> None:
    earlier = {"copy_key": None, "to_event": lambda item, gone: Event(item.id, type=f"item.{KINDS[gone]}")}
    items = create_items(**earlier)
    items.execute("DELETE FROM items WHERE id = 1")
    items.declare()
    items.builder.build_all()
    assert "with the earlier to_event" in read_failures(items)["1"]

    items.declare(**earlier)
    items.check()
    assert ("items:1", "item.deleted", 1) in items.events()


@on_databases("sqlite")
def test_a_row_is_hidden_before_a_row_of_the_same_batch_takes_its_id(create_items: Callable) -> None:
    items = create_items()
    items.execute("INSERT INTO items VALUES (3, 'A', 3)", "UPDATE items SET stock = -1 WHERE id = 1")
    items.assert_exact()


@on_databases("sqlite")
def test_without_a_public_id_an_events_own_ordering_key_wins(create_items: Callable) -> None:
    items = create_items(copy_key=None, deletion=("id",), key=lambda _: "Tenant")
    assert {key for key, *_ in items.events()} == {"Tenant"}


@on_databases("sqlite")
def test_the_id_zero_is_not_empty(create_items: Callable) -> None:
    items = create_items(copy_key="stock", deletion=("stock",), key=lambda _: None)
    items.execute("UPDATE items SET stock = 0 WHERE id = 1")
    items.builder.build_all()
    assert [(key, kind) for key, kind, _ in items.events()[2:]] == [("1", "item.deleted"), ("0", "item.changed")]


@on_databases("sqlite")
def test_a_stored_deletion_is_the_latest_one_with_all_its_parts(database_url: str) -> None:
    def to_event(item: Item, deleted: bool) -> Event:
        if not deleted:
            return Event({}, type="item.changed")
        parts = {"version": 3, "headers": {"a": "b"}, "aggregate": ("item", 7), "ordered": False}
        return Event(b"%d" % item.stock, type="item.deleted", content_type="text/plain", **parts)

    engine = open_engine(database_url)
    Item.__table__.create(engine)
    routes = {"item.changed": "rows", "item.deleted": [Exchange("rows", "gone"), Exchange("audit", "items")]}
    box = Pillarbox(engine, broker="database", routes=routes)
    box.publish(Item, to_event, key="pk")
    box.install()
    for statement in ("INSERT INTO items VALUES (1, 'A', 1)", "UPDATE items SET stock = 2", "DELETE FROM items"):
        with engine.begin() as connection:
            connection.exec_driver_sql(statement)
        catalog.create_builder(box, engine).build_all()

    with engine.begin() as connection:
        box.add(connection, to_event(Item(stock=2), deleted=True))
        own_columns = ("id", "event_id", "occurred_at", "recorded_at")
        columns = [column for column in outbox_event.c if column.name not in own_columns]
        _changed, stored, added = connection.execute(select(*columns).order_by(outbox_event.c.id))
    engine.dispose()
    assert stored == added


@on_databases("sqlite")
def test_the_same_id_in_another_publication_belongs_to_another_row(create_items: Callable) -> None:
    items = create_items()
    items.execute("UPDATE items SET public_id = CAST(3 - id AS TEXT)")
    items.builder.build_all()
    other = Pillarbox(items.engine, broker="database", routes=catalog.ROUTES)
    other.publish(Item, lambda _, deleted: Event({}, type=KINDS[deleted]), key="stock", name="stocks")
    other.install()
    catalog.create_builder(other, items.engine).build_all()

    count = len(items.events())
    items.execute("DELETE FROM items WHERE id = 1")
    items.builder.build_all()
    assert [(key, kind) for key, kind, _ in items.events()[count:]] == [("2", "item.deleted")]
