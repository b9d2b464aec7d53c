"""With `--consumer`, `pillarbox failures` works on a consumer's parked events, without a broker."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from rich.console import ConsoleDimensions

from pillarbox import Consumer, FailurePolicy, Received, RetryPolicy, install, relay_for
from pillarbox.core.relay.sql.repair.failures import FailureFilter
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.ops.repair.plan import make_plan
from pillarbox.ops.sql.failures import Failures, Owner
from pillarbox.support.config import Config
from pillarbox.wiring.databases import open_tables
from tests.support.cli.incidents import until
from tests.support.cli.processes import Finished, Inline
from tests.support.cli.shop import Shop, parked_event

Run = Callable[..., Finished]

DATABASES = (
    "sqlite",
    *(pytest.param(name, marks=pytest.mark.services) for name in ("postgres", "mysql")),
    *(pytest.param(name, marks=pytest.mark.long) for name in ("mysql57", "mariadb", "mariadb102")),
)
on_servers = pytest.mark.parametrize("shop", DATABASES, indirect=True)


@pytest.fixture
def shop(request: pytest.FixtureRequest) -> Shop:
    return Shop.create(request.getfixturevalue(f"{getattr(request, 'param', 'sqlite')}_url"), "database")


@pytest.fixture
def run(shop: Shop, inline: Inline) -> Run:
    """Run a command for the consumer "stock". No broker is configured."""
    return lambda *arguments: inline.run(*arguments, "--consumer", "stock", env={"PILLARBOX_DATABASE": shop.database})


def listed(run: Run, *options: str) -> list[str]:
    return [letter["event_id"] for letter in run("failures", "list", *options, "--json").json["failures"]]


def states(shop: Shop, consumer: str = "stock") -> dict[Any, Any]:
    return dict(shop.rows(f"SELECT event_id, state FROM pillarbox_inbox_parked WHERE consumer = '{consumer}'"))


def count_held(run: Run) -> dict[str, int]:
    return {row["event_id"]: row["held"] for row in run("failures", "list", "--json").json["failures"]}


@pytest.mark.long
@on_servers
def test_dead_letters_are_listed_filtered_grouped_and_shown(shop: Shop, run: Run) -> None:
    shop.park(
        parked_event("A-1", "ä", "KeyError: article 17"),
        parked_event("A-2", "ä"),
        parked_event("b-1", "b", "KeyError: article 18"),
        parked_event("c-1", None, "ValueError: 100%", event_type="order.paid", source="payments", body=b"\xff"),
        parked_event("d-1", "d", "TimeoutError: later", delay=3_600),
    )
    shop.park(parked_event("e-1", "b", "KeyError: other consumer"), consumer="billing")

    assert sorted(listed(run, "--state", "dead")) == ["A-1", "b-1", "c-1"]
    assert listed(run, "--key", "ä") == ["A-1"]
    assert listed(run, "--type", "order.paid") == listed(run, "--source", "payments") == ["c-1"]
    assert listed(run, "--error", "%") == ["c-1"]
    groups = run("failures", "list", "--state", "dead", "--group-by", "reason", "--json").json
    assert [(group["count"], group["destination"]) for group in groups["reasons"]] == [(2, "orders"), (1, "payments")]
    assert "stock on orders" in run("failures", "list").out
    shown = run("failures", "show", "A-1").out
    assert 'File "shop.py", line 7\n| KeyError: article 17' in shown
    assert '{"n": 1}' in shown
    assert run("failures", "show", "c-1", "--json").json["message"]["payload_base64"] == "/w=="
    assert "next attempt" in run("failures", "show", "d-1").out
    run("failures", "show", "e-1").assert_stderr("[PB-050]", "failures list")
    assert count_held(run) == {"A-1": 1, "b-1": 0, "c-1": 0, "d-1": 0}


@pytest.mark.long
@on_servers
def test_pages_contain_each_dead_letter_once(shop: Shop, run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pillarbox.ops.sql.consumer_failures.PAGE_SIZE", 3)
    for batch in range(4):  # The events of one batch can have the same time.
        shop.park(*(parked_event(f"e-{batch}-{n}", None, "KeyError: 1") for n in range(batch + 2)))
    pages = [listed(run, "--limit", "4")]
    while pages[-1]:
        pages.append(listed(run, "--limit", "4", "--offset", str(4 * len(pages))))
    assert [event_id for page in pages for event_id in page] == listed(run) == sorted(states(shop))


@pytest.mark.matrix("once")
@on_servers
def test_replay_and_discard_change_only_the_selected_dead_letters_of_one_consumer(shop: Shop, run: Run) -> None:
    events = [
        parked_event("A-1", "a", "KeyError: 1"),
        parked_event("b-1", "b", "ValueError: 2"),
        parked_event("b-2", "b"),
    ]
    shop.park(*events)
    shop.park(*events, consumer="billing")

    assert run("failures", "replay", "--all").code == 2  # It needs a confirmation.
    assert "2 events match" in run("failures", "replay", "--all", "--dry-run").out
    assert "Replayed 1" in run("failures", "replay", "A-1", "--by", "ann", "--reason", "fixed").out
    run("failures", "discard", "b-2", "--reason", "no").assert_stderr("b-2 (held)")
    assert run("failures", "discard", "--error", "Value", "--by", "bo", "--reason", "spam", "--yes").code == 0

    assert states(shop) == {"A-1": "RETRY", "b-2": "HELD"}
    assert states(shop, "billing") == {"A-1": "DEAD", "b-1": "DEAD", "b-2": "HELD"}
    assert shop.rows("SELECT consumer FROM pillarbox_inbox_hold WHERE due_at IS NOT NULL") == [("stock",)] * 2
    assert shop.rows("SELECT consumer, event_id FROM pillarbox_inbox_event") == [("stock", "b-1")]
    audit = shop.rows("SELECT event_id, action, acted_by, reason, error FROM pillarbox_inbox_repair ORDER BY seq")
    assert audit == [
        ("A-1", "replay", "ann", "fixed", "KeyError"),
        ("b-1", "discard", "bo", "spam", "ValueError"),
    ]
    assert [row["acted_by"] for row in run("failures", "show", "A-1", "--json").json["repairs"]] == ["ann"]


@pytest.mark.long
@on_servers
def test_holds_are_retried_released_and_discarded(shop: Shop, run: Run) -> None:
    for key, delay in (("a", None), ("b", None), ("c", 3_600.0)):
        shop.park(parked_event(f"{key}-1", key, "KeyError: 1", delay=delay), parked_event(f"{key}-2", key))
    due_at = "SELECT MAX(due_at) FROM pillarbox_inbox_hold"
    (in_an_hour,) = shop.rows(due_at)

    assert run("failures", "replay", "--state", "retrying", "--yes", "--json").json["replayed"] == 1
    assert shop.rows(due_at)[0] < in_an_hour
    assert run("failures", "release", "a-1", "--json").json["released"] == 1
    discard = partial(run, "failures", "discard", "--key", "b", "--reason", "spam", "--yes")
    assert [discard().code, discard().code] == [0, 1]  # The next event has not failed.

    assert count_held(run) == {"a-1": 0, "c-1": 1}
    assert listed(run, "--key", "a") == ["a-1"]
    assert run("failures", "replay", "a-1").code == 0
    actions = shop.rows("SELECT action FROM pillarbox_inbox_repair ORDER BY seq")
    assert actions == [("retry",), ("release",), ("discard",), ("replay",)]


def test_an_action_leaves_out_a_dead_letter_that_failed_after_the_confirmation(shop: Shop) -> None:
    shop.park(parked_event("a-1", "a", "KeyError: 1"), parked_event("b-1", "b", "KeyError: 1"))
    shop.park(parked_event("c-1", "c", "KeyError: 1", delay=1))  # A retry stays selected although it fails again.
    with open_tables(Config(database=shop.database), "inbox") as transactions:
        plan = make_plan(Failures([Owner(transactions, "stock")]), "discard", FailureFilter())
        shop.execute("UPDATE pillarbox_inbox_parked SET failed_at = '2999-01-01 00:00:00.000' WHERE event_id <> 'b-1'")
        assert plan.apply(by="ann", reason="spam").changed == 2
    assert states(shop) == {"a-1": "DEAD"}


def test_a_canary_that_no_consumer_processes_stops_the_replay(shop: Shop, run: Run) -> None:
    shop.park(parked_event("a-1", "a", "KeyError: 1"), parked_event("b-1", "b", "KeyError: 1"))
    result = run("failures", "replay", "--all", "--yes", "--canary", "--canary-timeout", "0.1")
    assert (result.code, "is still retrying" in result.out) == (1, True)
    assert states(shop) == {"a-1": "RETRY", "b-1": "DEAD"}


@pytest.mark.long
@on_servers
def test_a_running_consumer_processes_replayed_events_in_order_after_a_canary(shop: Shop, run: Run) -> None:
    policy = FailurePolicy(retry=RetryPolicy(max_attempts=1))
    consumer = Consumer("stock", database=shop.database, broker="database", sources=["orders"], failures=policy)
    is_fixed, handled = False, list[str]()

    @consumer.on("order.created")
    def reserve(event: Received) -> None:
        if not is_fixed:
            raise KeyError("no such article")
        handled.append(event.id)

    first, second = shop.add_events(2), shop.add_events(2)  # Two events for each of two keys.
    relay_for(shop.database, "database").run(until_empty=True)
    replay = partial(run, "failures", "replay", "--all", "--yes", "--canary", "--rate", "100")
    with consumer.start():
        until(lambda: states(shop) == dict.fromkeys(first, "DEAD") | dict.fromkeys(second, "HELD"), "two dead letters")
        (failure,) = run("failures", "show", first[0], "--json").json["failures"]
        assert failure["traceback"].splitlines()[1].endswith(", in reserve")
        assert "failed again (last error: KeyError" in replay().out
        assert shop.rows("SELECT COUNT(*) FROM pillarbox_inbox_repair") == [(1,)]
        is_fixed = True
        assert "Replayed 2 events" in replay().out
        until(lambda: not states(shop), "the replay")
    assert sorted(handled) == sorted(first + second)
    assert all(handled.index(earlier) < handled.index(later) for earlier, later in zip(first, second, strict=True))


def test_a_consumer_may_have_its_own_database_without_an_outbox(run: Run, inline: Inline, tmp_path: Path) -> None:
    inbox = Shop(f"sqlite:///{tmp_path / 'inbox.db'}", "")
    engine = create_own_engine(inbox.database)
    install(engine, ["inbox"])
    engine.dispose()
    inbox.park(parked_event("a-1", "a", "KeyError: 1"))

    run("failures", "list").assert_stderr("[PB-050]", "no consumer 'stock'", "--inbox URL")
    assert listed(run, "--inbox", inbox.database) == listed(run, "--database", inbox.database) == ["a-1"]
    assert "a-1" in inline.run("failures", "list", "--consumer", "stock", "--inbox", inbox.database).out
    misspelled = inline.run("failures", "list", "--consumer", "stok", "--database", inbox.database)
    misspelled.assert_stderr("Its consumers are: stock.")


@pytest.mark.long
@on_servers
def test_without_options_the_commands_cover_the_relay_and_all_consumers(shop: Shop, inline: Inline) -> None:
    run = partial(inline.run, env=shop.env)
    dead, retried = shop.add_events(2)
    shop.dead_letter_all("too large")
    shop.execute("UPDATE pillarbox_parked SET state = 'RETRY', due_at = '2999-01-01 00:00:00.000' WHERE id = 2")
    shop.park(parked_event("a-1", "a", "KeyError: 1"), parked_event("a-2", "a"))
    shop.park(parked_event("a-1", "a", "KeyError: 2", delay=3_600), consumer="billing")

    assert listed(run) == listed(run, "--inbox", shop.database) == [dead, retried, "a-1", "a-1"]
    assert listed(run, "--offset", "1", "--limit", "2") == [retried, "a-1"]
    assert len(run("failures", "show", "a-1", "--json").json["failures"]) == 2
    for options, count in ((["--error", "KeyError", "--since", "1h"], 2), (["a-1", "--consumer", "stock"], 1)):
        assert len(run("find", *options, "--json").json["failures"]) == count
    run("failures", "discard", "a-1", "--reason", "one ID, two consumers").assert_stderr("2 events match", "--yes")
    run("failures", "replay", "--all").assert_stderr("relay to orders", "stock on orders", "billing on orders", "--yes")

    assert run("failures", "replay", "--all", "--yes").out == "Replayed 4 events.\n"
    assert run("relay", "--until-empty", "--timeout", "30", "--json").json["sent"] == 2
    assert sorted(shop.rows("SELECT consumer, action FROM pillarbox_inbox_repair")) == [
        ("billing", "retry"),
        ("stock", "replay"),
    ]


def test_a_narrow_terminal_shows_whole_errors(shop: Shop, run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    shop.park(parked_event("e" * 36, "a", "KeyError: no such article in the warehouse"))
    monkeypatch.setattr("rich.console.Console.size", property(lambda _: ConsoleDimensions(80, 24)))
    assert "KeyError: no such article in the warehouse" in run("failures", "list").out
