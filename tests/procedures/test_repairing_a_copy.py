"""A copy of published rows ends exact after a restore of its source, and after its events were discarded."""

import sys
from types import SimpleNamespace

import pytest
from sqlalchemy import text
from sqlalchemy.orm import Session

from pillarbox import FailurePolicy, Pillarbox, Received
from tests.support.cli.processes import Inline
from tests.support.docs.procedures import Page
from tests.support.docs.workload import Workload, runs_on
from tests.support.outbox.catalog import ROUTES
from tests.support.outbox.items import Item, create_to_event

REPAIR = "delete all rows of the copy"


class Services:
    """A shop, and a search service whose database has the copy and the broker. The handler refuses ``broken`` IDs."""

    def __init__(self, workload: Workload, inline: Inline) -> None:
        self.shop, self.search = workload.outbox, workload.create_database().create_tables()
        self.broken: set[str] = set()
        self._inline = inline
        self.search.execute("CREATE TABLE copies (public_id text PRIMARY KEY, stock int)")
        Item.__table__.create(self.shop.engine)

        shop = Pillarbox(self.shop.engine, broker=f"database+{self.search.url}", routes=ROUTES)
        shop.publish(Item, create_to_event(), key="public_id")
        search = Pillarbox(self.search.engine, broker="database")
        consumer = search.consumer(
            "search", sources=["rows"], failures=FailurePolicy(on_error={KeyError: "dead_letter"})
        )
        consumer.on("item.changed")(self._apply)
        consumer.on("item.deleted")(self._apply)
        inline.monkeypatch.setitem(sys.modules, "deployed", SimpleNamespace(shop=shop, search=search))

        self.run("shop", "init")
        self.shop.execute("INSERT INTO items VALUES (1, 'changed', 1), (2, 'renamed', 2), (3, 'deleted', 3)")
        self.work()

    def _apply(self, event: Received, session: Session) -> None:
        if event.payload["public_id"] in self.broken:
            raise KeyError(event.key)
        session.execute(text("DELETE FROM copies WHERE public_id = :public_id"), event.payload)
        if "stock" in event.payload:
            session.execute(text("INSERT INTO copies VALUES (:public_id, :stock)"), event.payload)

    def run(self, service: str, command: str) -> None:
        result = self._inline.run(
            *command.removeprefix("pillarbox ").split(), env={"PILLARBOX_APP": f"deployed:{service}"}
        )
        assert result.code == 0 or "new dead letter" in result.err, result.out + result.err

    def work(self) -> None:
        self.run("shop", "relay --until-empty")
        self.run("search", "consume search --until-empty --timeout 60")

    def change_each_row(self) -> None:
        self.shop.execute(
            "UPDATE items SET stock = 9 WHERE id = 1",
            "UPDATE items SET public_id = 'new name' WHERE id = 2",
            "DELETE FROM items WHERE id = 3",
            "INSERT INTO items VALUES (4, 'created', 4)",
        )

    def list_wrong_ids(self) -> set[str]:
        rows = set(self.shop.execute("SELECT public_id, stock FROM items"))
        return {public_id for public_id, _ in rows ^ set(self.search.execute("SELECT * FROM copies"))}


@pytest.fixture
def services(workload: Workload, inline: Inline) -> Services:
    return Services(workload, inline)


@runs_on("database", in_ci="database")
def test_the_copy_of_a_restored_database_ends_exact(workload: Workload, services: Services) -> None:
    backup = services.shop.back_up()
    services.change_each_row()
    services.work()
    services.shop.execute("INSERT INTO items VALUES (5, 'waiting', 5)")
    services.run("shop", "relay --until-empty")

    page = Page("restore", workload)
    services.shop.restore(backup)
    services.run("shop", page.read_command("pillarbox init"))
    page.says("Start the relays and the consumers")
    page.says("finish its events")
    services.work()
    assert len(services.list_wrong_ids()) == 6

    page.says(REPAIR)
    services.search.execute("DELETE FROM copies")
    services.run("shop", page.read_command("pillarbox resync"))
    services.work()
    assert not services.list_wrong_ids()


@runs_on("database")
def test_a_copy_ends_exact_after_its_events_were_discarded(workload: Workload, services: Services) -> None:
    services.broken = {"changed", "deleted"}
    services.change_each_row()
    services.work()
    services.run("search", "failures discard --consumer search --all --yes --reason test")
    services.broken = set()

    page = Page("guides/copy-rows.md", workload)
    page.says("after you have discarded a row's event")
    services.run("shop", "resync --all")
    services.work()
    assert services.list_wrong_ids() == {"deleted"}

    page.says(REPAIR)
    services.search.execute("DELETE FROM copies")
    services.run("shop", page.read_command("resync"))
    services.work()
    assert not services.list_wrong_ids()
