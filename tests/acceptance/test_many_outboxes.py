"""Commands cover all configured outboxes, list the worst first, and continue if one is unavailable."""

import socket
import threading
from pathlib import Path

import pytest

from pillarbox.errors import ConfigError
from pillarbox.support.process.concurrency import MAX_THREADS, map_concurrently
from tests.support.cli.processes import Finished, Inline
from tests.support.cli.several_outboxes import write_settings
from tests.support.cli.shop import Shop
from tests.support.outbox.state_query import DELIVERIES

DOWN = Shop("mysql://user:hunter2@127.0.0.1:1/shop", "database")


@pytest.fixture
def shops(inline: Inline, tmp_path: Path) -> dict[str, Shop]:
    """Configure three outboxes that share a broker."""
    broker = f"database+sqlite:///{tmp_path / 'log.db'}"
    shops = {name: Shop.create(f"sqlite:///{tmp_path / name}.db", broker) for name in ("a", "b", "c")}
    write_settings(inline.folder, **shops)
    return shops


def add_dead_letters(shop: Shop, count: int) -> list[str]:
    ids = shop.add_events(count)
    shop.dead_letter_all()
    return ids


def count_dead(shops: dict[str, Shop]) -> list[object]:
    return [shop.rows("SELECT COUNT(*) FROM pillarbox_parked WHERE state = 'DEAD'")[0][0] for shop in shops.values()]


def exit_codes(result: Finished) -> list[tuple[str, int]]:
    return [(entry["outbox"], entry["exit_code"]) for entry in result.json["outboxes"]]


def test_work_runs_concurrently_in_a_bounded_number_of_threads() -> None:
    barrier, threads = threading.Barrier(MAX_THREADS, timeout=60), set()

    def work(number: int) -> int:
        threads.add(threading.current_thread())
        barrier.wait()
        if number == 3:
            raise ConfigError("three")
        return number

    outcomes = map_concurrently(work, {str(number): number for number in range(2 * MAX_THREADS)})
    assert (len(threads), outcomes["20"], type(outcomes["3"])) == (MAX_THREADS, 20, ConfigError)


@pytest.mark.matrix("each_case")
@pytest.mark.parametrize("database_name", ["sqlite", "postgres", "mysql"], indirect=True)
def test_init_creates_outboxes_that_share_a_database(inline: Inline, database_name: str, database_url: str) -> None:
    write_settings(inline.folder, down=DOWN, **{name: Shop(database_url, "database", f"{name}_") for name in "ab"})
    for command in ("init", "status"):
        result = inline.run(command, "--json")
        assert exit_codes(result)[0] == ("down", 4)
        assert [entry["error"] for entry in result.json["outboxes"][1:]] == [None, None]


def test_status_lists_the_worst_outbox_first(inline: Inline, shops: dict[str, Shop]) -> None:
    shops["c"].add_events(7)
    shops["c"].execute("UPDATE pillarbox_event SET recorded_at = '2020-01-01 00:00:00'")
    write_settings(inline.folder, **shops, down=DOWN)
    result = inline.run("status")
    rows = [line.split() for line in result.out.splitlines()[1:3]]
    assert (result.code, rows[0][:2], rows[1][:3]) == (4, ["down", "unavailable"], ["c", "critical", "7"])
    assert "hunter2" not in result.out
    down, late, *_ = inline.run("status", "--json").json["outboxes"]
    assert (down["error"]["code"], down["result"], late["result"]["waiting"]) == ("PB-004", None, 7)
    assert inline.run("status", "--json", "--outbox", "c").json["waiting"] == 7


def test_a_finding_about_a_shared_inbox_is_shown_once(inline: Inline, shops: dict[str, Shop]) -> None:
    assert inline.run("status", "--inbox", DOWN.database).out.count("pillarbox runbook partial-view") == 1


@pytest.mark.parametrize("command", ["doctor --only unique-event-id", "prune", "prune --part inbox", "failures list"])
def test_an_unavailable_outbox_is_listed_first(inline: Inline, shops: dict[str, Shop], command: str) -> None:
    write_settings(inline.folder, **shops, down=DOWN)
    assert exit_codes(inline.run(*command.split(), "--json")) == [("down", 4), ("a", 0), ("b", 0), ("c", 0)]
    result = inline.run(*command.split())
    assert (result.code, result.out.splitlines()[0]) == (4, "== down ==")


@pytest.mark.long
@pytest.mark.parametrize("scheme", ["mysql", "postgresql"])
@pytest.mark.parametrize("command", ["init", "status", "reconcile"])
def test_a_frozen_server_is_reported(inline: Inline, shops: dict[str, Shop], scheme: str, command: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:  # It accepts connections, but never responds.
        frozen = Shop(f"{scheme}://user@127.0.0.1:{server.getsockname()[1]}/shop", shops["a"].broker)
        write_settings(inline.folder, frozen=frozen, **shops)
        result = inline.run(command)
    assert (result.code, "frozen" in result.out, "PB-004" in result.out) == (4, True, True)


def test_prune_deletes_in_each_outbox(inline: Inline, shops: dict[str, Shop]) -> None:
    for count, shop in enumerate(shops.values(), 1):
        shop.add_events(count + 1)  # The newest event is never deleted.
        shop.send_all()
    outboxes = inline.run("prune", "--keep", "0s", "--json").json["outboxes"]
    assert [entry["result"]["removed"] for entry in outboxes] == [1, 2, 3]


def test_replay_previews_all_outboxes_and_asks_once(
    inline: Inline, shops: dict[str, Shop], monkeypatch: pytest.MonkeyPatch
) -> None:
    add_dead_letters(shops["a"], 2)
    add_dead_letters(shops["c"], 3)
    write_settings(inline.folder, **shops, down=DOWN)
    refused = inline.run("failures", "replay", "--all")
    refused.assert_stderr("a: 2", "c: 3", "down: left out", "5 events match")
    assert (refused.code, count_dead(shops)) == (2, [2, 0, 3])

    questions: list[str] = []
    monkeypatch.setattr("pillarbox.cli.outboxes.confirm", lambda context, question, error: questions.append(question))
    result = inline.run("failures", "replay", "--all")
    assert (result.code, questions, count_dead(shops)) == (4, ["Replay 5 events?"], [0, 0, 0])


def test_event_ids_are_looked_up_in_all_outboxes(inline: Inline, shops: dict[str, Shop]) -> None:
    in_a, in_c = add_dead_letters(shops["a"], 2), add_dead_letters(shops["c"], 2)
    for command in (("list",), ("show", in_c[0])):
        result = inline.run("failures", *command)
        assert (result.code, in_c[0] in result.out) == (0, True)
    result = inline.run("failures", "discard", in_a[0], in_c[0], "--reason", "test")
    assert (result.code, "left out" in result.err, count_dead(shops)) == (0, False, [1, 0, 1])
    unknown = "00000000-0000-7000-8000-000000000000"
    result = inline.run("failures", "replay", in_a[1], unknown)
    assert (result.code, result.err.count(unknown), count_dead(shops)) == (1, 1, [0, 0, 1])
    assert inline.run("failures", "show", unknown).code == 1
    assert inline.run("failures", "discard", "row:2", "--reason", "test").code == 2


def test_reconcile_reads_a_shared_topic_once_and_finds_each_shards_problems(
    inline: Inline, shops: dict[str, Shop]
) -> None:
    for shop in shops.values():
        shop.add_events(3)
    assert inline.run("relay", "--until-empty").code == 0
    for table in ("pillarbox_receipt", "pillarbox_event"):
        shops["b"].execute(f"DELETE FROM {table} WHERE id = 3")
    shops["c"].execute("DELETE FROM pillarbox_receipt WHERE id = 3")
    report = inline.run("reconcile", "--json", "--out", "found").json
    assert (report["read"], report["found"]) == ({"outbox": 8, "broker": 9}, {"orphan": 1, "ghost": 1})
    assert inline.run("reconcile", "--json", "--outbox", "a").json["found"] == {"ghost": 1}
    assert inline.run("requeue", "--file", "found").code == 0
    assert shops["c"].rows(f"SELECT COUNT(*) FROM {DELIVERIES} WHERE status <> 'SENT'") == [(1,)]


def test_events_of_an_unavailable_outbox_are_not_ghosts(inline: Inline, shops: dict[str, Shop]) -> None:
    for shop in shops.values():
        shop.add_events(2)
    assert inline.run("relay", "--until-empty").code == 0
    write_settings(inline.folder, **shops | {"a": Shop(DOWN.database, shops["a"].broker)})
    result = inline.run("reconcile", "--json", "--out", "found")
    assert (result.code, result.json["read"]["outbox"], result.json["found"]) == (4, 4, {})
    write_settings(inline.folder, **shops)
    report = inline.run("reconcile", "--json", "--out", "found", "--resume").json
    assert (report["read"], report["found"], report["complete"]) == ({"outbox": 6, "broker": 6}, {}, True)


def test_reconcile_checks_each_broker_separately(inline: Inline, shops: dict[str, Shop]) -> None:
    shops["c"] = Shop(shops["c"].database, f"database+sqlite:///{inline.folder / 'other.db'}")
    write_settings(inline.folder, **shops)
    for shop in shops.values():
        shop.add_events(2)
    assert inline.run("relay", "--until-empty").code == 0
    reports = {entry["outbox"]: entry["result"] for entry in inline.run("reconcile", "--json").json["outboxes"]}
    assert {name: (report["read"]["broker"], report["found"]) for name, report in reports.items()} == {
        "a, b": (4, {}),
        "c": (2, {}),
    }
