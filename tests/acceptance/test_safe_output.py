"""Commands and logs print no credentials, and no control characters from events."""

import logging
import shlex
import traceback
from pathlib import Path

import pytest
from sqlalchemy import text

from pillarbox import Consumer, Event, FailurePolicy, Outbox, Received, RetryPolicy
from pillarbox.brokers.kafka.url import parse_kafka_url
from pillarbox.brokers.nats.url import parse_nats_url
from pillarbox.brokers.url import parse_broker_url
from pillarbox.db.connections.consumer_engine import consumer_engine
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.errors import InvalidUrlError
from pillarbox.events.ids import derive_id
from pillarbox.ops.dashboard import DashboardOptions
from pillarbox.support.config import load
from services.waiting import wait_until
from tests.support.cli.processes import Inline
from tests.support.cli.shop import Shop, parked_event

SECRET = "Zq9SECRET"
FORGED = "a\x1b]52;c;eA==\x07\x9b2J\nFORGED line"

BROKER_URLS = [
    f"nats://{SECRET}@127.0.0.1:1",
    f"nats://{SECRET}:@127.0.0.1:1",
    f"amqp://u:1?{SECRET}@127.0.0.1:1/v",
    f"amqp://u:{SECRET}/v",
    f"amqp://127.0.0.1:1/?management=http%3A%2F%2Fu%3A{SECRET}%40127.0.0.1%3A1",
    f"kafka://127.0.0.1:1?ssl.key.pem={SECRET}",
    f"kafka://127.0.0.1:1?sasl.password=a;{SECRET}",
    f"kafka://127.0.0.1:1?sasl.password=a&{SECRET}=b",
    f"kafka://127.0.0.1:1?sasl.password=a@{SECRET}",
]
BAD_DATABASE_URLS = [
    f"host=127.0.0.1 user=u password={SECRET}",
    f"postgresql://u:a@{SECRET}@127.0.0.1:1/d",
    f"postgresql://u:a@{SECRET}/b@127.0.0.1:1/d",
    f"postgresql://u@127.0.0.1:1/d?password=a@{SECRET}",
    f"mysql://u:{SECRET}/d",
]


@pytest.mark.parametrize("url", [*BROKER_URLS, *BAD_DATABASE_URLS])
def test_config_show_prints_no_secret(url: str, inline: Inline) -> None:
    result = inline.run("config", "show", env={"PILLARBOX_BROKER": url, "PILLARBOX_DATABASE": url})
    assert result.code == 0
    assert SECRET not in result.out + result.err


@pytest.mark.parametrize("url", BAD_DATABASE_URLS)
def test_a_malformed_database_url_is_refused_without_quoting_its_password(url: str, inline: Inline) -> None:
    assert SECRET not in inline.run("status", env={"PILLARBOX_DATABASE": url}).assert_stderr("PB-002").err
    for make_engine in (create_own_engine, consumer_engine):
        with pytest.raises(InvalidUrlError) as raised:
            make_engine(url)
        assert SECRET not in "".join(traceback.format_exception(raised.value))


def test_repr_shows_no_secret(tmp_path: Path) -> None:
    url = f"kafka://u:{SECRET}@h"
    objects = [
        load({"database": url, "broker": url, "outboxes.shop.database": url}, {}, folder=tmp_path),
        parse_broker_url(url, example="", default_port=1),
        parse_kafka_url(url, timeout=1),
        parse_nats_url(f"nats://{SECRET}@h"),
        DashboardOptions(inboxes=[url]),
    ]
    assert SECRET not in repr(objects)


def add_forged_event(shop: Shop) -> str:
    engine = create_own_engine(shop.database)
    with engine.begin() as connection:
        queued = Outbox(bind=engine).add(
            connection, Event({"n": FORGED}, type="order.created", key=FORGED), to="orders"
        )
    engine.dispose()
    return str(queued.id)


def assert_escaped(output: str) -> None:
    assert "FORGED" in output
    assert SECRET not in output
    assert all(line.isprintable() and not line.lstrip().startswith("FORGED") for line in output.split("\n"))


def test_commands_escape_keys_payloads_and_errors(shop: Shop, inline: Inline) -> None:
    event_id = add_forged_event(shop)
    shop.dead_letter_all(f"{FORGED} nats://{SECRET}@h")

    commands = [
        ["failures", "list"],
        ["failures", "list", "--group-by", "reason"],
        ["failures", "show", event_id],
        ["status"],
        ["find"],
    ]
    for command in commands:
        assert_escaped(inline.run(*command, env=shop.env).out)
        assert_escaped(inline.run(*command, "--json", env=shop.env).out)
    assert inline.run("find", "--json", env=shop.env).json["events"][0]["key"] == FORGED


def test_handler_error_is_escaped_in_log_records_and_stored_without_secrets(
    shop: Shop, inline: Inline, caplog: pytest.LogCaptureFixture
) -> None:
    event_id = add_forged_event(shop)
    assert inline.run("relay", "--until-empty", env=shop.env).code == 0
    retry = RetryPolicy(max_attempts=1)
    consumer = Consumer(
        "stock", database=shop.database, broker=shop.broker, sources=["orders"], failures=FailurePolicy(retry=retry)
    )

    @consumer.on("order.created")
    def reserve(event: Received[dict[str, str]]) -> None:
        raise LookupError(f"{event.payload['n']} at https://hooks.example/{SECRET} {'?pwd' * 5_000}")

    with caplog.at_level(logging.INFO, "pillarbox"), consumer.start():
        wait_until(lambda: consumer.stats.dead == 1, interval=0.1)

    assert_escaped("\n".join(map(logging.Formatter().format, caplog.records)))
    listed = inline.run("failures", "list", "--consumer", "stock", "--source", "orders", env=shop.env)
    assert_escaped(listed.out)
    assert_escaped(inline.run("failures", "show", event_id, "--consumer", "stock", env=shop.env).out)
    engine = create_own_engine(shop.database)
    with engine.connect() as connection:
        assert_escaped(repr(connection.execute(text("SELECT error, traceback FROM pillarbox_inbox_parked")).all()))
    engine.dispose()


def test_the_suggested_replay_works_for_an_event_id_that_begins_with_a_hyphen(inline: Inline, tmp_path: Path) -> None:
    shop = Shop.create(f"sqlite:///{tmp_path}/shop.db", "database")
    event_id = derive_id("-V1StGXR8_Z5jdHi6B")
    shop.park(parked_event(event_id, "a", "KeyError: 'total'"), parked_event("other", "b", "KeyError: 'total'"))

    trace = inline.run("trace", "--", event_id, env=shop.env).out
    _, _, command = next(line for line in trace.splitlines() if "failures replay" in line).partition("pillarbox ")
    result = inline.run(*shlex.split(command), env=shop.env)

    assert result.code == 0, result.err
    assert shop.rows("SELECT event_id FROM pillarbox_inbox_parked WHERE state = 'DEAD'") == [("other",)]
