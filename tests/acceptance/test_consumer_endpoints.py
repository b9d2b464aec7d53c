"""`pillarbox consume --http`: probes and metrics of a real process."""

import re
import signal
import socket

import pytest

from pillarbox.core.consumer.reporting.stats import ConsumerStats
from pillarbox.ops.telemetry.metrics import CONSUMER_COUNTERS
from tests.support.cli.consumer_module import write_consumer_module
from tests.support.cli.endpoints import HTTP_ON_ANY_PORT, get, metric
from tests.support.cli.processes import Cli, Inline
from tests.support.cli.shop import Shop
from tests.support.ops.metrics import metric_names


@pytest.mark.long
def test_consumer_reports_why_it_is_not_ready_then_becomes_ready_and_counts_events(
    cli: Cli, inline: Inline, shop: Shop
) -> None:
    write_consumer_module(cli, shop)
    shop.execute(
        "INSERT INTO pillarbox_inbox_effect (effect_id, consumer, event_id, step, state, attempts, token, started_at)"
        " VALUES ('a', 'stock', 'one', 'charge', 'unknown', 1, '', '2020-01-01 00:00:00')"
    )
    shop.execute("ALTER TABLE pillarbox_inbox_event RENAME TO away")
    shop.add_events(20)
    assert inline.run("relay", "--until-empty", env=shop.env).code == 0
    with cli.started("consume", "stock:consumer", *HTTP_ON_ANY_PORT) as consumer:
        consumer.until(lambda: '"cause": "tables-missing"' in get(consumer, "/ready")[1])
        assert (get(consumer, "/health")[0], get(consumer, "/ready")[0]) == (200, 503)
        shop.execute("ALTER TABLE away RENAME TO pillarbox_inbox_event")
        consumer.until(lambda: metric(consumer, "pillarbox_consumer_applied_total") == 20)
        consumer.until(lambda: metric(consumer, "pillarbox_consumer_effects_in_doubt") == 1)
        assert get(consumer, "/ready")[0] == 200
        assert metric(consumer, "pillarbox_consumer_handler_seconds_count") == 20
        exported = re.findall(r"^# TYPE (\w+)", get(consumer, "/metrics")[1], re.MULTILINE)
        assert {name for name in metric_names() if name.startswith("pillarbox_consumer")} <= set(exported)
        consumer.process.send_signal(signal.SIGTERM)
        assert consumer.ended().assert_stderr().code == 0


@pytest.mark.long
def test_invalid_address_and_used_port_are_reported_without_a_traceback(cli: Cli, inline: Inline, shop: Shop) -> None:
    write_consumer_module(cli, shop)
    assert inline.run("consume", "stock:consumer", "--http", "9464").assert_stderr("PB-001").code == 3
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        assert cli.run("consume", "stock:consumer", "--http", address).assert_stderr("PB-080").code == 4


def test_each_counter_is_a_metric() -> None:
    assert set(CONSUMER_COUNTERS) == set(ConsumerStats().as_dict())
