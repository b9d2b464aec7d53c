"""Rows that a copy knows by a public ID. `--app tests.support.outbox.items:box` publishes them beside the catalog."""

import json
import os
import random
from collections import defaultdict
from collections.abc import Callable
from typing import Any

from sqlalchemy import Engine, String, text
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from pillarbox import Event, Pillarbox
from tests.support.outbox import catalog
from tests.support.outbox.shop import open_engine

APP = "tests.support.outbox.items:box"
IDS = "ABCDEF"


class Base(DeclarativeBase):
    pass


class Item(Base):
    __tablename__ = "items"
    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    public_id: Mapped[str] = mapped_column(String(10))
    stock: Mapped[int]


def create_to_event(deletion=("public_id",), key=lambda item: item.public_id, aggregate=lambda _: None) -> Callable:
    """`deletion` has the columns of the deletion event. `key` returns the ordering key, and `aggregate` the aggregate.

    An item with a negative stock is hidden from the copy.
    """

    def to_event(item: Item, deleted: bool) -> Event:
        deleted = deleted or item.stock < 0
        payload = {name: getattr(item, name) for name in (deletion if deleted else ("public_id", "stock"))}
        kind = "item.deleted" if deleted else "item.changed"
        return Event(payload, type=kind, key=key(item), aggregate=aggregate(item) if deleted else None)

    return to_event


def write(rng: random.Random, dialect: str) -> str:
    """Return a statement that changes, swaps, reuses or hides IDs."""
    key, (first, second) = rng.randrange(len(IDS)), rng.sample(IDS, 2)
    if rng.random() < 0.03:
        return "DELETE FROM items" if dialect == "sqlite" else "TRUNCATE items"

    swap = f"CASE UPPER(public_id) WHEN '{first}' THEN '{second}' WHEN '{second}' THEN '{first}' ELSE public_id END"
    is_free = f"NOT EXISTS (SELECT 1 FROM items WHERE id = {key} OR UPPER(public_id) = '{first}')"
    insert = f"INSERT INTO items SELECT {key}, '{first}', {rng.randrange(9)} FROM (SELECT 1) AS one WHERE {is_free}"
    others = [
        f"UPDATE items SET public_id = {swap}",
        f"UPDATE items SET public_id = '{first}{key}' WHERE id = {key}",
        f"UPDATE items SET public_id = {rng.choice(['LOWER', 'UPPER'])}(public_id) WHERE id = {key}",
        f"UPDATE items SET stock = -1 - stock WHERE id = {key}",
        f"UPDATE items SET stock = stock + 1 WHERE id >= {key}",
        f"DELETE FROM items WHERE id = {key}",
    ]
    return rng.choice([insert, insert, *others])


class Items:
    def __init__(self, engine: Engine, **options: Any) -> None:
        self.engine = engine
        Item.__table__.create(engine, checkfirst=True)
        self.declare(**options)

    def declare(self, to_event: Callable | None = None, copy_key: str | None = "public_id", **options: Any) -> None:
        box = Pillarbox(self.engine, broker="database", routes=catalog.ROUTES)
        box.publish(Item, to_event or create_to_event(**options), key=copy_key)
        box.install()
        self.builder = catalog.create_builder(box, self.engine)

    execute = catalog.Catalog.execute

    def events(self) -> list[tuple[str, str, Any]]:
        sql = "SELECT event_key, event_type, payload FROM pillarbox_event WHERE event_type LIKE 'item%' ORDER BY id"
        return [(key, kind, json.loads(bytes(payload))) for key, kind, payload in self.execute(sql)]

    def rows(self) -> dict[str, int]:
        with self.engine.connect() as connection:
            return dict(connection.execute(text("SELECT public_id, stock FROM items WHERE stock >= 0")).all())

    def assert_exact(self, collate: Callable[[str], str] = str) -> None:
        """Only the events of one ordering key keep their order, so apply the keys in both directions.

        The copy takes IDs for equal if `collate` returns the same for them.
        """
        self.builder.build_all()
        by_key = defaultdict(list)
        for key, *event in self.events():
            by_key[key].append(event)

        for keys in (by_key, reversed(by_key)):
            newest = {collate(values["public_id"]): (kind, values) for key in keys for kind, values in by_key[key]}
            copy = {each: values["stock"] for each, (kind, values) in newest.items() if kind == "item.changed"}
            assert copy == {collate(each): stock for each, stock in self.rows().items()}

    def check(self) -> None:
        list(self.builder.check())


def __getattr__(name: str) -> Pillarbox:
    if name != "box":
        raise AttributeError(name)

    box = Pillarbox(open_engine(os.environ["CATALOG"]), broker="database", routes=catalog.ROUTES)
    box.publish(catalog.Product, catalog.to_event, depends_on=catalog.DEPENDS_ON, ignore=[catalog.Product.views])
    box.publish(Item, create_to_event(), key="public_id")
    return box
