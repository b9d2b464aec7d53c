"""A ledger of revision 3 has deletion events, but no public IDs. Its copy ends exact once the key is declared."""

import base64
import json
from collections.abc import Iterator

import pytest
from sqlalchemy import text

from pillarbox import Event, Pillarbox
from pillarbox.db.migrations.triggers import digest
from tests.support.databases.migrations import on_databases
from tests.support.outbox.items import Items
from tests.support.outbox.shop import open_engine

IDS = {1: "a", 2: "b", 3: "C", 4: "D"}


@pytest.fixture(params=["{id}", "tenant", "items:{key}"])
def items(database_url: str, request: pytest.FixtureRequest) -> Iterator[Items]:
    """The rows, events and entries that revision 3 has with these ordering keys."""
    engine = open_engine(database_url)
    items = Items(engine, key=lambda _: None)
    with engine.begin() as connection:
        for key, public_id in IDS.items():
            ordering_key = request.param.format(id=public_id, key=key)
            payload = json.dumps({"public_id": public_id, "stock": key}, separators=(",", ":")).encode()
            event = Event(json.loads(payload), type="item.changed", key=ordering_key)
            deletion = {
                "payload": base64.b64encode(b'{"public_id":"%s"}' % public_id.encode()).decode(),
                "to": [("rows", None)],
                "aggregate": None,
                "type": "item.deleted",
                "version": 1,
                "content_type": "application/json",
                "key": ordering_key,
                "headers": {},
                "ordered": True,
            }
            entry = {
                "key": str(key),
                "digest": digest(("item.changed", 1, None, ordering_key, None, payload)),
                "event_id": Pillarbox(engine, broker="database").add(connection, event, to="rows").id,
                "deletion": json.dumps(deletion),
                "hashes": digest(key),
            }
            connection.execute(text(f"INSERT INTO items VALUES ({key}, '{public_id}', {key})"))
            connection.execute(
                text("INSERT INTO pillarbox_ledger VALUES ('items', :key, :digest, :event_id, :deletion, :hashes)"),
                entry,
            )
    yield items
    engine.dispose()


def read_copy(items: Items) -> dict[str, int]:
    newest = {values["public_id"]: values.get("stock") for *_, values in items.events()}
    return {public_id: stock for public_id, stock in newest.items() if stock is not None}


@on_databases("sqlite")
def test_each_unchanged_row_is_published_once_more_and_none_is_deleted(items: Items) -> None:
    items.builder.build_all()
    items.check()
    assert [(key, kind) for key, kind, _ in items.events()[4:]] == [(key, "item.changed") for key in "abcd"]


@on_databases("sqlite")
def test_ids_that_have_changed_during_the_upgrade_are_deleted(items: Items) -> None:
    items.execute(
        "UPDATE items SET public_id = 'x' WHERE id = 1",
        "UPDATE items SET public_id = 'a' WHERE id = 2",
        "UPDATE items SET public_id = 'c' WHERE id = 3",
        "DELETE FROM items WHERE id = 4",
    )
    items.builder.build_all()
    assert read_copy(items) == items.rows()
