"""An application on RabbitMQ that tests run through the command line."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from pillarbox import Event, Outbox
from pillarbox.db.connections.engines import create_own_engine
from tests.support.cli.processes import Cli
from tests.support.cli.shop import Shop

APPLICATION = """
from sqlalchemy import Connection, text
from pillarbox import Pillarbox, Received

pillarbox = Pillarbox({database!r}, broker={broker!r})

def add_consumer(name, source, broker=None):
    def record(event: Received, connection: Connection):
        row = dict(name=name, source=event.source, n=event.payload["n"])
        connection.execute(text("INSERT INTO handled (consumer, source, n) VALUES (:name, :source, :n)"), row)

    consumer = pillarbox.consumer(name, sources=[source], broker=broker)
    for event_type in ("order.created", "order.viewed"):
        consumer.on(event_type)(record)

for arguments in {consumers!r}:
    add_consumer(*arguments)
"""
APP = ("--app", "shop:pillarbox")


@dataclass
class Service:
    """An application whose consumers record the events of one key. `url` has no options."""

    cli: Cli
    shop: Shop
    url: str
    added: int = 0

    def deploy(self, consumers: list[tuple[str, ...]], broker: str | None = None) -> None:
        text = APPLICATION.format(database=self.shop.database, broker=broker or self.shop.broker, consumers=consumers)
        (self.cli.folder / "shop.py").write_text(text)

    def add(self, *event_types: str) -> None:
        engine = create_own_engine(self.shop.database)
        with engine.begin() as connection:
            for event_type in event_types:
                Outbox().add(connection, Event({"n": self.added}, type=event_type, aggregate=("order", 1)), to="orders")
                self.added += 1
        engine.dispose()

    def handled(self, consumer: str) -> list[int]:
        return [n for (n,) in self.shop.rows(f"SELECT n FROM handled WHERE consumer = '{consumer}' ORDER BY id")]

    def status(self) -> Any:
        return self.cli.run(*APP, "status", "--json").json

    def findings(self) -> list[str]:
        return [finding["cause"] for finding in self.status()["findings"]]


def make_service(cli: Cli, database: str, broker: str) -> Service:
    shop = Shop.create(database, broker)
    shop.execute("CREATE TABLE handled (id SERIAL, consumer TEXT, source TEXT, n INTEGER)")
    return Service(cli, shop, broker.partition("?")[0])
