"""One event with very many destinations does not stall monitoring."""

import json
from pathlib import Path

from pillarbox.db.connections.engines import create_own_engine
from pillarbox.ops.sql.facts import read_recent_destinations
from tests.support.cli.shop import Shop

COUNT = 100_000
"""Parsing the list once takes a fraction of a second. Parsing it for each destination exceeds the test timeout."""


def test_the_destinations_of_an_event_are_read_in_linear_time(tmp_path: Path) -> None:
    shop = Shop.create(f"sqlite:///{tmp_path}/shop.db", "database")
    shop.add_events(1)
    more = json.dumps([[f"topic-{number}", None] for number in range(COUNT)])
    shop.execute(f"UPDATE pillarbox_event SET more_destinations = '{more}'")

    engine = create_own_engine(shop.database)
    with engine.connect() as connection:
        destinations = read_recent_destinations(connection)
    engine.dispose()

    assert len(destinations) == 1 + COUNT
