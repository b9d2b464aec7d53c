"""Optional features of the relay process: pruning and routing to several destinations."""

import re
from pathlib import Path

import pytest

from pillarbox import Event, Outbox, Topic
from pillarbox.brokers.database.sql.topics import Topics
from pillarbox.db.connections.engines import create_own_engine
from tests.support.cli.endpoints import HTTP_ON_ANY_PORT, metric
from tests.support.cli.processes import Cli
from tests.support.cli.shop import Shop

pytestmark = pytest.mark.matrix("each_case")


def sent(shop: Shop) -> int:
    return int(shop.rows("SELECT COUNT(*) FROM pillarbox_receipt")[0][0])


@pytest.mark.long
def test_relay_prunes_events_and_counts_them(cli: Cli, shop: Shop) -> None:
    pruning = {
        "PILLARBOX_RETENTION__KEEP": "0.05",
        "PILLARBOX_RETENTION__INTERVAL": "0.2",
    }
    shop.add_events(20)
    with cli.started("relay", *HTTP_ON_ANY_PORT, env=shop.env | pruning) as relay:
        relay.until(lambda: shop.rows("SELECT COUNT(*) FROM pillarbox_event")[0][0] <= 1)
        assert metric(relay, "pillarbox_relay_sent_total") == 20
        relay.until(lambda: metric(relay, "pillarbox_relay_pruned_total") >= 19)
        assert relay.err.count("pruning is enabled: published events are deleted after 0.1 s") == 1


@pytest.mark.long
@pytest.mark.parametrize("archive", ["no.such.module:function"])
def test_archive_function_that_cannot_be_imported_is_reported_at_startup(cli: Cli, shop: Shop, archive: str) -> None:
    env = shop.env | {"PILLARBOX_RETENTION__ARCHIVE": archive}
    result = cli.run("relay", env=env)
    assert result.code == 3
    assert re.search("PB-051", result.err)


def test_each_event_is_published_to_its_route_or_its_explicit_destination(cli: Cli, shop: Shop, tmp_path: Path) -> None:
    engine = create_own_engine(shop.database)
    outbox = Outbox(bind=engine, routes={"order.created": "orders", "order.paid": ["orders", Topic("billing")]})

    def event(kind: str, number: int) -> Event[dict[str, str]]:
        return Event({}, type=kind, aggregate=("order", number))

    with engine.begin() as connection:
        for number in range(10):
            outbox.add(connection, event("order.created", number))
            outbox.add(connection, event("order.paid", number))
            outbox.add(connection, event("order.created", number), to="audit")  # overrides the route
            outbox.add(connection, event("order.noted", number), to=f"tenant-{number % 2}")
    engine.dispose()
    drained = cli.run("relay", "--until-empty", "--json", env=shop.env)
    assert (drained.code, drained.json["sent"]) == (0, 50)
    with Topics(shop.broker) as topics:
        counts = {name: len(topics.records(name)) for name in topics.names()}
    assert counts == {"orders": 20, "billing": 10, "audit": 10, "tenant-0": 5, "tenant-1": 5}
