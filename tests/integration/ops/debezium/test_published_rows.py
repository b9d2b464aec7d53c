"""`pillarbox resync --follow` builds the events of published rows, and Debezium publishes them."""

import json
from pathlib import Path
from typing import Any

import pytest

from services.waiting import wait_until
from tests.support.cli.processes import Cli
from tests.support.ops.debezium import DebeziumHarness, records
from tests.support.outbox.catalog import Catalog
from tests.support.paths import ROOT, python_path

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]

APP = """
from pillarbox import Pillarbox
from tests.support.outbox.catalog import DEPENDS_ON, ROUTES, Product, open_engine, to_event

box = Pillarbox(open_engine({url!r}), broker={kafka!r}, routes=dict.fromkeys(ROUTES, {topic!r}))
box.publish(Product, to_event, depends_on=DEPENDS_ON)
"""


def test_the_topic_gives_an_exact_copy_of_the_rows(harness: DebeziumHarness, tmp_path: Path) -> None:
    def read_copy() -> dict[str, Any]:
        newest = {record.key().decode(): json.loads(record.value()) for record in records(harness.kafka, harness.topic)}
        return {key: values for key, values in newest.items() if values}  # A deletion's payload is empty.

    catalog = Catalog(harness.url)
    catalog.execute("INSERT INTO brands VALUES (1, 'old')")
    catalog.execute("INSERT INTO products (id, name, brand_id) VALUES (1, 'a', 1), (2, 'b', 1), (3, 'c', NULL)")
    harness.register()

    (tmp_path / "shop.py").write_text(APP.format(url=harness.url, kafka=harness.kafka, topic=harness.topic))
    variables = {"PILLARBOX_APP": "shop:box", "PYTHONPATH": python_path(ROOT)}
    with Cli(tmp_path).started("resync", "--follow", env=variables):
        wait_until(lambda: read_copy() == catalog.rows(), seconds=120, interval=0.5)
        catalog.execute("UPDATE brands SET name = 'new'", "DELETE FROM products WHERE id = 2")
        wait_until(lambda: read_copy() == catalog.rows(), seconds=60, interval=0.5)

    assert {key: row["brand"] for key, row in read_copy().items()} == {"1": "new", "3": None}
    catalog.engine.dispose()
