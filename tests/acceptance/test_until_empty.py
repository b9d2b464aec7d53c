"""`run --until-empty` and `consume --until-empty`, and what `status` reports between such runs."""

from datetime import UTC, datetime, timedelta

import pytest
from sqlalchemy import NullPool, create_engine

from pillarbox.core.inbox.sql import pauses
from pillarbox_lab.ports import free_port
from tests.support.cli.pipeline import PAIRS, Pipeline
from tests.support.cli.processes import Cli, Inline
from tests.support.cli.shop import Shop
from tests.support.deadlines import FOREVER

APP = """
import os
from sqlalchemy.orm import Session
from pillarbox import Event, FailurePolicy, Pillarbox, Received, RetryPolicy

pillarbox = Pillarbox("sqlite:///shop.db", broker=os.environ.get("BROKER", "database"))
failures = FailurePolicy(retry=RetryPolicy(base=3600, cap=3600), on_error={LookupError: "dead_letter"})
stock = pillarbox.consumer("stock", sources=["orders"], failures=failures)
mail = pillarbox.consumer("mail", sources=["mails"])

@stock.on("order.created")
def reserve(event: Received, session: Session) -> None:
    exec(os.environ.get("FAULT", ""))
    pillarbox.outbox.add(session, Event({}, type="stock.reserved"), to="mails")

@mail.on("stock.reserved")
def send(event: Received) -> None:
    pass
"""
ENV = {"PILLARBOX_APP": "shop:pillarbox"}


@pytest.fixture
def shop(cli: Cli) -> Shop:
    (cli.folder / "shop.py").write_text(APP)
    return Shop.create(f"sqlite:///{cli.folder / 'shop.db'}", "database")


@pytest.mark.long
def test_run_handles_the_events_that_handlers_add_but_not_scheduled_ones(cli: Cli, shop: Shop) -> None:
    shop.add_events(5)
    shop.add_events(1, available_at=datetime.now(UTC) + timedelta(days=1))
    result = cli.run("run", "--until-empty", "--json", env=ENV)
    assert result.code == 0, result.err
    assert [consumer["applied"] for consumer in result.json["consumers"]] == [5, 5]


@pytest.mark.long
def test_a_parked_event_is_left_until_it_is_due(cli: Cli, shop: Shop) -> None:
    shop.add_events(3)
    assert cli.run("run", "stock", "--until-empty", env=ENV | {"FAULT": "1 / 0"}).code == 0
    assert shop.rows("SELECT state FROM pillarbox_inbox_parked") == [("RETRY",)] * 3

    shop.execute("UPDATE pillarbox_inbox_hold SET due_at = since")
    assert cli.run("consume", "stock", "--until-empty", "--json", env=ENV).json["consumers"][0]["applied"] == 3


@pytest.mark.long
def test_run_ends_although_the_retries_of_failing_events_are_always_due(cli: Cli, shop: Shop) -> None:
    (cli.folder / "shop.py").write_text(APP.replace("3600", "0.001"))
    shop.add_events(3)
    for attempts, command in enumerate(("run", "consume"), start=1):
        assert cli.run(command, "stock", "--until-empty", env=ENV | {"FAULT": "1 / 0"}).code == 0
        assert shop.rows("SELECT state, attempts FROM pillarbox_inbox_parked") == [("RETRY", attempts)] * 3


@pytest.mark.long
@pytest.mark.parametrize("waiting", [0, pytest.param(3, marks=pytest.mark.long)])
def test_a_paused_consumer_is_not_empty_but_the_others_finish(
    cli: Cli, inline: Inline, shop: Shop, waiting: int
) -> None:
    shop.add_events(waiting)
    shop.add_events(2, event_type="stock.reserved", to="mails")
    with create_engine(shop.database, poolclass=NullPool).begin() as connection:
        pauses.begin(connection, "stock", by="ann", reason="maintenance")

    result = cli.run("run", "--until-empty", "--scheduled-every", "86400", "--json", env=ENV)

    assert result.assert_stderr("an operator has paused stock").code == 4
    assert [consumer["applied"] for consumer in result.json["consumers"]] == [0, 2]

    shop.execute("UPDATE pillarbox_inbox_consumer SET seen_at = datetime('now', '-1 hour')")
    findings = inline.run("status", "--json", env=shop.env).json["findings"]
    assert [finding["cause"] for finding in findings] == ["consumer-paused"]


def test_a_new_dead_letter_gives_exit_code_1(cli: Cli, shop: Shop) -> None:
    shop.add_events(1)
    result = cli.run("run", "--until-empty", env=ENV | {"FAULT": "[][0]"})
    assert (result.code, "1 new dead letter" in result.err) == (1, True), result.err


def test_an_unavailable_broker_does_not_look_empty(cli: Cli, shop: Shop) -> None:
    env = ENV | {"BROKER": f"database+postgresql+psycopg://nobody@127.0.0.1:{free_port()}/nothing"}
    assert cli.run("consume", "stock", "--until-empty", "--timeout", "2", env=env).assert_stderr("Not empty").code == 4


@pytest.mark.long
@pytest.mark.parametrize("pipeline", PAIRS[1:], indirect=True)
def test_consume_waits_for_the_messages_of_a_broker(cli: Cli, pipeline: Pipeline) -> None:
    (cli.folder / "stock.py").write_text(
        "from pillarbox import Consumer\n"
        f"stock = Consumer('stock', database={pipeline.shop.database!r}, broker={pipeline.shop.broker!r},"
        f" sources=[{pipeline.source!r}])\n"
        "stock.on('order.created')(lambda event: None)\n"
    )
    pipeline.order(20)
    pipeline.relay()
    result = cli.run("consume", "stock:stock", "--until-empty", "--json")
    assert result.code == 0, result.err
    assert result.json["consumers"][0]["applied"] == 20


@pytest.mark.long
def test_status_reports_missing_processes_only_when_a_run_is_overdue(cli: Cli, inline: Inline, shop: Shop) -> None:
    def find_problems_after(minutes: int) -> dict[str, str]:
        then = f"{datetime.now(UTC) - timedelta(minutes=minutes):%F %T.%f}"
        shop.execute(f"UPDATE pillarbox_inbox_consumer SET seen_at = '{then}'")
        shop.execute(f"UPDATE pillarbox_state SET last_run_at = '{then}'")
        findings = inline.run("status", "--json", env=shop.env).json["findings"]
        return {finding["cause"]: finding["severity"] for finding in findings}

    shop.add_events(1)
    assert cli.run("run", "--until-empty", "--scheduled-every", "300", env=ENV).code == 0
    shop.add_events(1)
    assert find_problems_after(minutes=9) == {}
    assert find_problems_after(minutes=11) == {"no-relay": "critical", "consumer-down": "critical"}


SHORT_STALL_TIMEOUT = """
from pillarbox.cli import until_empty
until_empty.STALL_TIMEOUT = 1.5
"""


@pytest.mark.long
def test_a_run_ends_if_a_frozen_process_keeps_the_waiting_events(cli: Cli, shop: Shop) -> None:
    shop.add_events(1)
    assert cli.run("run", "stock", "--until-empty", env=ENV).code == 0
    shop.execute("UPDATE pillarbox_broker_offset SET owner = 'frozen'")
    shop.execute(
        "INSERT INTO pillarbox_broker_member (consumer, member_id, topics, lease_ms, renewed_at)"
        f""" VALUES ('stock', 'frozen', '["orders"]', {FOREVER * 1000}, CURRENT_TIMESTAMP)"""
    )
    shop.add_events(1)

    (cli.folder / "shop.py").write_text(APP + SHORT_STALL_TIMEOUT)
    assert cli.run("run", "stock", "--until-empty", env=ENV).assert_stderr("has made no progress").code == 4


@pytest.mark.long
@pytest.mark.parametrize(("options", "gives_up"), [((), False), (("--handler-timeout", "0.1"), True)])
def test_a_run_waits_for_a_slow_handler_unless_it_ignores_its_timeout(
    cli: Cli, shop: Shop, options: tuple[str, ...], gives_up: bool
) -> None:
    (cli.folder / "shop.py").write_text(APP + SHORT_STALL_TIMEOUT.replace("1.5", "4"))
    shop.add_events(1)
    assert cli.run("relay", "--until-empty", env=ENV).code == 0

    env = ENV | {"FAULT": "import time; time.sleep(8)"}
    result = cli.run("consume", "stock", "--until-empty", *options, env=env)
    assert ("has made no progress" in result.err, result.code) == (gives_up, 4 if gives_up else 0)
