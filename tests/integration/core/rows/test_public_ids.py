"""A copy whose key is a public ID ends exact, in whichever order the ordering keys arrive."""

import random
from collections.abc import Callable, Iterator

import pytest
from sqlalchemy import select
from sqlalchemy.orm import object_session

from pillarbox import Event
from pillarbox.core.rows import builder
from pillarbox.db.markers import Priority
from pillarbox.ops.sql.publications import read_publications
from tests.support.databases.migrations import on_databases
from tests.support.outbox.items import Item, Items, write
from tests.support.outbox.shop import open_engine

SWAP = "UPDATE items SET public_id = CASE id WHEN 1 THEN 'B' ELSE 'A' END"
UNSEEN_DELETION = ("DELETE FROM items", "DELETE FROM pillarbox_marker")
AMBIGUOUS = {"deletion": ("public_id", "stock"), "key": lambda _: "tenant"}
STYLES = {
    "own key": {},
    "own key and more columns": {"deletion": ("public_id", "stock")},
    "shared key": {"key": lambda _: "tenant"},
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


@pytest.mark.matrix("each_case_and_database")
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


@on_databases("sqlite")
@pytest.mark.parametrize("depends_on", [[], [Item]], ids=["no model", "a model that it does not query"])
@pytest.mark.parametrize("deletion", [("public_id",), ("id", "stock")], ids=["public ID", "primary key and more"])
def test_a_row_that_keeps_its_id_gets_no_deletion_and_no_other_row_an_event(
    create_items: Callable, deletion: tuple, depends_on: list
) -> None:
    items = create_items(deletion=deletion, key=lambda _: "tenant", depends_on=depends_on)
    items.execute("INSERT INTO items VALUES (3, 'C', 3)", "UPDATE items SET stock = 9 WHERE id = 1")
    items.builder.build_all()
    items.execute("DELETE FROM items WHERE id = 2")
    items.builder.build_all()
    assert [kind for _, kind, _ in items.events()[2:]] == ["item.changed", "item.changed", "item.deleted"]


@pytest.mark.matrix("each_case_on_mysql_and_postgres")
@pytest.mark.parametrize(
    "transactions",
    [
        [[SWAP]],
        [["DELETE FROM items"], ["INSERT INTO items VALUES (2, 'A', 3)"]],
        [[*UNSEEN_DELETION, "INSERT INTO items VALUES (2, 'A', 3)"]],
    ],
    ids=["swap", "after its deletion", "after truncate"],
)
def test_an_id_that_passes_between_default_ordering_keys_is_refused_until_it_is_the_key(
    create_items: Callable, transactions: list
) -> None:
    items = create_items(key=lambda _: None)
    for statements in transactions:
        items.execute(*statements)
        items.builder.build_all()
    items.check()
    assert "Event(key=" in read_failures(items)["2"]
    assert [key for key, _, values in items.events() if values["public_id"] == "A"] == ["items:1", "items:1"]

    items.execute("DELETE FROM pillarbox_ready", "DELETE FROM pillarbox_event")  # The consumers have caught up.
    items.declare()
    items.assert_exact()
    assert not read_failures(items)
    assert len(items.execute("SELECT 1 FROM pillarbox_ledger")) == len(items.rows())


@on_databases("sqlite")
def test_a_row_with_its_default_ordering_key_can_return_to_its_earlier_id(create_items: Callable) -> None:
    items = create_items(key=lambda _: None)
    for public_id in "CA":
        items.execute(f"UPDATE items SET public_id = '{public_id}' WHERE id = 1")
        items.assert_exact()


@on_databases("sqlite")
@pytest.mark.parametrize(
    "remedy", [{}, {"deletion": ("id", "public_id"), "key": lambda _: None}], ids=["public ID", "primary key"]
)
def test_a_new_ordering_key_is_refused_if_the_deletion_has_both_keys(create_items: Callable, remedy: dict) -> None:
    items = create_items(deletion=("id", "public_id"))
    items.execute("UPDATE items SET public_id = 'C' WHERE id = 1")
    items.builder.build_all()
    assert "A copy may use either" in read_failures(items)["1"]
    assert len(items.events()) == 2

    items.declare(**remedy)
    items.builder.build_all()
    assert not read_failures(items)
    if not remedy:
        items.assert_exact()


@on_databases("sqlite")
@pytest.mark.parametrize(
    ("key", "other_key_works", "depends_on", "is_refused"),
    [
        pytest.param("{id}", True, [], True, id="own key"),
        pytest.param("{id}", False, [], True, id="own key without other rows"),
        pytest.param("{id}1", False, [], True, id="own key with the same digits"),
        pytest.param("tenant", False, [], True, id="shared key without other rows"),
        pytest.param("tenant", True, [Item], True, id="shared key and a declared model"),
        pytest.param("tenant:1", True, [Item], True, id="shared key with the same number"),
        pytest.param("item:{pk}", False, [], False, id="ordered by primary key"),
        pytest.param("item:{pk}", True, [Item], False, id="ordered by primary key and a declared model"),
    ],
)
def test_a_changed_id_that_is_looked_up_by_the_primary_key_is_refused(
    create_items: Callable, key: str, other_key_works: bool, depends_on: list, is_refused: bool
) -> None:
    ids = {1: "A", 2: "B"}

    def to_event(item, deleted: bool) -> Event:
        query = select(Item.public_id).where(Item.id == item.id)
        public_id = object_session(item).scalar(query) if depends_on else ids[item.id]
        if not other_key_works and public_id != item.public_id:
            raise LookupError(item.id)
        kind = "item.deleted" if deleted else "item.changed"
        return Event({"public_id": public_id, "stock": item.stock}, type=kind, key=key.format(id=public_id, pk=item.id))

    items = create_items(to_event=to_event, depends_on=depends_on)
    ids[1] = "C"
    items.execute("UPDATE items SET public_id = 'C' WHERE id = 1")
    items.builder.build_all()
    assert ("through a relation" in read_failures(items).get("1", "")) == is_refused
    assert len(items.events()) == (2 if is_refused else 3)


@on_databases("sqlite")
def test_a_row_with_both_keys_is_published_with_the_ordering_key_that_the_error_names(create_items: Callable) -> None:
    items = create_items(deletion=("id", "public_id"))
    items.execute("UPDATE items SET public_id = 'C' WHERE id = 1")
    items.builder.build_all()
    assert "such as 'items:1'" in read_failures(items)["1"]

    items.declare(deletion=("id", "public_id"), key=lambda item: f"items:{item.id}")
    items.builder.build_all()
    assert not read_failures(items)
    assert ("items:1", "item.changed", {"public_id": "C", "stock": 1}) in items.events()


@on_databases("sqlite")
def test_deletions_that_are_not_json_are_published_once_the_id_is_the_ordering_key(create_items: Callable) -> None:
    def declare(key: Callable) -> Callable:
        def to_event(item, deleted: bool) -> Event:
            if deleted:
                return Event(item.public_id.encode(), type="item.deleted", key=key(item), content_type="text/plain")
            return Event({"public_id": item.public_id, "stock": item.stock}, type="item.changed", key=key(item))

        return to_event

    items = create_items(to_event=declare(lambda _: "tenant"))
    assert "order by their key" in read_failures(items)["1"]

    items.declare(declare(lambda item: item.public_id))
    items.check()
    items.assert_exact()
    assert not read_failures(items)


@on_databases("sqlite")
@pytest.mark.parametrize("payload", [None, {}])
def test_an_empty_deletion_can_name_its_id_as_the_aggregate(create_items: Callable, payload: object) -> None:
    def to_event(item, deleted: bool) -> Event:
        return Event(payload if deleted else {"a": 1}, type="item.deleted", key="t", aggregate=("item", item.public_id))

    assert not read_failures(create_items(to_event=to_event))


@pytest.mark.matrix("each_case_and_database")
@pytest.mark.parametrize("deletion", [("public_id",), ("id", "public_id", "stock")], ids=["only ID", "primary key"])
def test_several_values_in_a_deletion_are_refused_if_rows_share_their_key(
    create_items: Callable, deletion: tuple, monkeypatch: pytest.MonkeyPatch
) -> None:
    items = create_items(key=lambda _: "tenant")
    items.execute("INSERT INTO items VALUES (3, 'C', 3), (4, 'D', 4)")
    items.assert_exact()
    items.declare(**AMBIGUOUS)
    items.check()

    monkeypatch.setattr(builder, "_BACKGROUND_BATCH_SIZE", 1)
    items.execute(f"{SWAP} WHERE id < 3", "INSERT INTO items VALUES (5, 'E', 5)")
    items.builder.build_all()
    assert read_failures(items).keys() == {"1", "2", "5"}
    assert "leave only their key" in read_failures(items)["5"]
    assert len(items.events()) == 4

    items.declare(**AMBIGUOUS | {"deletion": deletion})
    items.check()
    list(items.builder.check(force=True))
    items.assert_exact()
    assert not read_failures(items)


@on_databases("sqlite")
@pytest.mark.parametrize(
    ("options", "refused"),
    [
        (AMBIGUOUS, {"1", "2"}),
        ({"key": lambda _: "tenant", "aggregate": lambda item: ("shelf", item.stock)}, {"1", "2"}),
        ({"key": lambda _: "tenant", "aggregate": lambda item: ("item", item.public_id)}, set()),
        ({"deletion": ("public_id", "stock"), "aggregate": lambda _: ("order", "x")}, set()),
        (AMBIGUOUS | {"deletion": ("id", "public_id", "stock")}, set()),
        (AMBIGUOUS | {"key": lambda item: item.public_id + "!"}, set()),
    ],
    ids=["two columns", "other aggregate", "own aggregate", "shared aggregate", "primary key", "own key"],
)
def test_only_an_ambiguous_deletion_is_refused_in_the_first_batch(
    create_items: Callable, options: dict, refused: set
) -> None:
    items = create_items(**options)
    assert read_failures(items).keys() == refused
    assert len(items.events()) == 2 - len(refused)


@on_databases("sqlite")
@pytest.mark.parametrize(
    ("payload", "is_refused"),
    [
        (lambda item: {"tenant": "a-7", "id": item.public_id}, False),
        (lambda item: {"id": item.public_id, "part": "enant"}, True),
        (lambda item: {"n": ["A1", "B2"].index(f"{item.public_id}{item.id}"), "stock": item.stock}, False),
        (lambda item: {"item": {"id": item.public_id, "stock": item.stock}}, True),
        (lambda item: [item.public_id, item.stock], True),
        (lambda item: f"{item.public_id} {item.stock}".encode(), True),
    ],
    ids=["a part of the key", "a part of a word", "only real primary keys", "nested", "list", "not JSON"],
)
def test_the_values_of_a_deletion_are_counted_in_any_payload(
    create_items: Callable, payload: Callable, is_refused: bool
) -> None:
    def to_event(item, deleted: bool) -> Event:
        content_type = "text/plain" if isinstance(payload(item), bytes) else None
        kind = "item.deleted" if deleted else "item.changed"
        return Event(payload(item), type=kind, key="tenant:a-7", content_type=content_type)

    failures = read_failures(create_items(to_event=to_event))
    assert ["any value of its deletion" in text for text in failures.values()] == ([True, True] if is_refused else [])


@pytest.mark.matrix("each_case_on_mysql_and_postgres")
def test_a_row_that_has_gone_unnoticed_does_not_count_as_sharing_its_key(create_items: Callable) -> None:
    items = create_items(deletion=("public_id", "stock"), key=lambda item: item.public_id.lower())
    rows = ", ".join(f"({key}, 'X{key}', 1)" for key in range(4, 300))
    items.execute(*UNSEEN_DELETION, f"INSERT INTO items VALUES (3, 'A', 3), {rows}")
    items.builder.build_all()
    assert not items.builder.counts["failed"]
    items.check()
    items.assert_exact()


@on_databases("sqlite")
def test_a_primary_key_in_a_deletion_can_be_encoded_with_a_fixed_width(create_items: Callable) -> None:
    items = create_items(deletion=("id", "stock"), key=lambda item: item.id.to_bytes(2, "big").hex())
    items.execute("UPDATE items SET stock = 9")
    items.assert_exact()
    assert [kind for _, kind, _ in items.events()] == ["item.changed"] * 4


@on_databases("sqlite")
def test_a_deletion_event_that_rows_share_is_refused_until_it_has_the_primary_key(create_items: Callable) -> None:
    items = create_items(deletion=("stock",), key=lambda _: None)
    items.execute("INSERT INTO items VALUES (3, 'C', 1)")
    items.builder.build_all()
    assert "add the primary key" in read_failures(items)["3"]

    items.declare(deletion=("id", "stock"), key=lambda _: None)
    items.assert_exact()
    assert [kind for _, kind, _ in items.events()] == ["item.changed"] * 3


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


@pytest.mark.matrix("each_case_on_mysql_and_postgres")
def test_the_id_of_a_hidden_row_cannot_pass_to_another_default_ordering_key(create_items: Callable) -> None:
    items = create_items(key=lambda _: None)
    items.execute("UPDATE items SET stock = -1 WHERE id = 2")
    items.builder.build_all()
    items.execute("INSERT INTO items VALUES (0, 'B', 3)")
    items.builder.build_all()
    assert "Event(key=" in read_failures(items)["0"]

    items.execute("DELETE FROM pillarbox_ready", "DELETE FROM pillarbox_event")  # The consumers have caught up.
    items.declare()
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


@pytest.mark.matrix("each_case_on_mysql_and_postgres")
@pytest.mark.parametrize("key", [lambda _: None, lambda item: f"shelf:{item.id}"], ids=["default key", "other key"])
def test_purging_a_hidden_row_adds_no_event_while_any_row_is_visible(create_items: Callable, key: Callable) -> None:
    items = create_items(deletion=("public_id", "stock"), key=key)
    for statement in ("UPDATE items SET stock = -1 WHERE id = 1", "INSERT INTO items VALUES (3, 'A', 3)"):
        items.execute(statement)
        items.builder.build_all()

    events = items.events()
    items.execute("DELETE FROM items WHERE id = 1")
    items.builder.build_all()
    assert items.events() == events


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


@on_databases("sqlite")
@pytest.mark.parametrize("key", [lambda item: item.public_id, lambda _: None], ids=["own key", "default key"])
def test_a_deletion_is_published_although_it_equals_the_last_event(create_items: Callable, key: Callable) -> None:
    """A `to_event` that ignores `deleted` looks the same. Its consumer needs the event to read the row again."""
    items = create_items(key=key)
    items.execute("UPDATE items SET stock = -1")
    items.assert_exact()
    items.execute("DELETE FROM items WHERE id = 1")
    items.assert_exact()

    kinds = [kind for _, kind, values in items.events() if values["public_id"] == "A"]
    assert kinds == ["item.changed", "item.deleted", "item.deleted"]
