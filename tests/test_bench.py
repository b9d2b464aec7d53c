"""Check that the benchmarks run and compute their results correctly. These tests do not check performance."""

from __future__ import annotations

import json
import re
from pathlib import Path
from unittest.mock import Mock
from xml.etree import ElementTree

import pika
import pytest
from sqlalchemy import Engine, NullPool, create_engine, insert, select, text

from bench.__main__ import main, parser
from bench.bulk import BulkSpec, Filler, bulk, insert_hold, make_ready
from bench.chart import Bar, bar_chart
from bench.commands import confirm, peers, sources
from bench.commands.drain import Task, alternate_sides, format_table, summarize, verify
from bench.commands.figures import render_charts, render_sections
from bench.commands.latency import latency_percentiles
from bench.commands.scale import SETUPS
from bench.commands.scenarios import SCENARIOS
from bench.counters import Counters, dedicated_account, difference, per_event
from bench.fill import fill
from bench.handlers.cases import CASES, SYNC
from bench.handlers.pipeline import Pipeline
from bench.job import Figures
from bench.machine import facts
from bench.peers import KEYS, payload_of
from bench.peers.queues import count_reordered, fresh_queue
from bench.processes.child import CHECKOUT
from bench.raw.loop import check_row_count
from bench.runs import RUNS
from bench.servers import Broker, fresh_database, fresh_virtual_host, install_tables, wait_for_arrival
from bench.stock import find_keys_out_of_order
from pillarbox import Event, Outbox
from pillarbox.db.migrations.install import install
from pillarbox.db.schema import outbox_event, outbox_hold, outbox_ready, outbox_receipt
from pillarbox.events.message import Message
from pillarbox.events.partitions import UNORDERED, hash_of, partition_of
from services.layout import locked

TASK = Task("mysql", "kafka", events=1000, batch=100, rounds=3)


@pytest.fixture
def engine(tmp_path: Path) -> Engine:
    engine = create_engine(f"sqlite:///{tmp_path / 'outbox.db'}")
    install(engine, ["outbox"])
    return engine


def figures(wall: float) -> Figures:
    return Figures(events=1000, wall=wall, cpu=wall / 2, take=0.1, publish=0.2, settle=0.3)


def run_drain(capsys: pytest.CaptureFixture[str], *arguments: str) -> dict[str, object]:
    assert main(["drain", "--events", "500", "--batch", "200", "--rounds", "1", "--json", *arguments]) == 0
    summary: dict[str, object] = json.loads(capsys.readouterr().out)
    return summary


class TestDrain:
    def test_product_and_raw_loop_drain_sqlite(self, capsys: pytest.CaptureFixture[str]) -> None:
        summary = run_drain(capsys, "--database", "sqlite", "--broker", "null", "--profile")

        assert (summary["database"], summary["broker"], summary["events"], summary["rounds"]) == (
            "sqlite",
            "null",
            500,
            1,
        )
        product, raw = summary["product"], summary["raw"]
        assert isinstance(product, dict)
        assert isinstance(raw, dict)
        assert summary["ratio"] == round(product["events_per_second"] / raw["events_per_second"], 3)
        assert "function calls" in str(summary["profile"])

    @pytest.mark.usefixtures("postgres_url")  # Only requires the server; the benchmark creates its own databases.
    def test_product_and_raw_loop_drain_postgresql(self, capsys: pytest.CaptureFixture[str]) -> None:
        summary = run_drain(capsys, "--database", "postgres", "--broker", "null")

        assert set(summary) >= {"product", "raw", "ratio", "versions", "payload_bytes", "batch", "machine"}
        product = summary["product"]
        assert isinstance(product, dict)
        work = product["database_work_per_event"]
        assert work["rows_written"] == pytest.approx(2, abs=0.2)  # Plus a few rows per partition.

    def test_hotkey_measures_ordered_and_unordered_events(self, capsys: pytest.CaptureFixture[str]) -> None:
        sizes = ["--events", "200", "--unordered-events", "300", "--batch", "100", "--rounds", "1"]
        assert main(["hotkey", *sizes, "--json"]) == 0

        summary = json.loads(capsys.readouterr().out)
        rates = {side: summary[side]["events_per_second"] for side in ("product", "raw", "unordered")}
        assert summary["ratio"] == round(rates["product"] / rates["raw"], 3)
        assert summary["unordered_ratio"] == round(rates["unordered"] / rates["product"], 3)
        assert summary["machine"]["cores"] >= 1
        table = render_sections({"hotkey": summary})["hand-written"]
        assert f"SQLite → no broker, one key | {rates['product']:,} |" in table
        assert f"SQLite → no broker, one key, `ordered=False` | {rates['unordered']:,} |" in table

    def test_missing_server_is_reported_without_a_traceback(
        self, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setenv("PILLARBOX_TEST_KAFKA", "kafka://127.0.0.1:1")

        assert main(["drain", "--broker", "kafka", "--events", "10"]) == 1
        assert capsys.readouterr().err.startswith("kafka does not answer at PILLARBOX_TEST_KAFKA")


class TestConsume:
    @pytest.mark.parametrize(("database", "broker"), [("mysql", "rabbitmq"), ("postgres", "kafka")])
    def test_consumer_and_raw_loop_read_the_backlog_of_a_real_broker(
        self, capsys: pytest.CaptureFixture[str], request: pytest.FixtureRequest, database: str, broker: str
    ) -> None:
        for server in (database, broker):
            request.getfixturevalue(f"{server}_url")
        sizes = ["--events", "100", "--batch", "30", "--rounds", "1"]
        assert main(["consume", "--database", database, "--brokers", broker, *sizes, "--json"]) == 0

        result = json.loads(capsys.readouterr().out)["brokers"][broker]
        rates = result["events_per_second"]
        assert result["ratio"] == pytest.approx(rates["product"] / rates["raw"], abs=0.05)
        assert 1 <= result["events_per_call"]["product"] <= 30


QUICK = {
    "latency": "--broker kafka --rate 50 --seconds 1 --rounds 1",
    "idle": "--seconds 1 --events 1 --rest 0.2",
    "write": "--transactions 20",
    "history": "--sent 2000 --pending 500 --batch 100",
    "memory": "--pending 500",
}


class TestEachCommand:
    @pytest.mark.usefixtures("postgres_url", "kafka_url", "rabbitmq_url")
    @pytest.mark.parametrize("command", QUICK)
    def test_command_runs_and_reports_machine_details(self, command: str, capsys: pytest.CaptureFixture[str]) -> None:
        assert main([command, *QUICK[command].split(), "--json"]) == 0

        summary = json.loads(capsys.readouterr().out)
        assert summary["machine"]["cores"] >= 1
        assert len(summary["machine"]["load_average_before"]) == 3
        assert 0 <= summary["machine"]["busy_before"] <= 1
        if section := {"history": "history", "write": "writes", "idle": "idle"}.get(command):
            assert render_sections({command: summary})[section].startswith("|")

    @pytest.mark.usefixtures("postgres_url")
    def test_latency_compares_writers_with_and_without_waking(self, capsys: pytest.CaptureFixture[str]) -> None:
        assert main(["latency", "--broker", "null", "--writers", "2", "--seconds", "0.5", "--rounds", "1"]) == 0
        assert "2 writers" in capsys.readouterr().out

    def test_named_runs_have_valid_arguments_and_unique_names(self) -> None:
        for benchmark in RUNS:
            parser().parse_args(benchmark.arguments.split())
        assert len({benchmark.name for benchmark in RUNS}) == len(RUNS)


@pytest.mark.services
def test_sizing_counts_at_least_the_rows_and_bytes_that_an_event_must_write(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["sizing", "--events", "10", "--stored", "500", "--json"]) == 0
    summary = json.loads(capsys.readouterr().out)

    # The event, its ready row, its receipt, its message and three inbox records are each inserted and deleted.
    assert min(summary[case]["rows"] for case in ("session", "no_session")) >= 14
    assert min(summary["disk"]["outbox"], summary["disk"]["broker"], summary["session"]["log_bytes"]) > 300


@pytest.mark.usefixtures("postgres_url")
def test_requests_are_measured_with_and_without_a_relay(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["web", "--events=50000", "--seconds=0.5", "--warm-up=0.2", "--rounds=1", "--json"]) == 0
    summary = json.loads(capsys.readouterr().out)

    for variants in summary["results"].values():
        assert variants["steady none"]["events_per_second"] == 0
        assert variants["steady embedded"]["event_milliseconds"] > 0
    assert "| FastAPI | None |" in render_sections({"web": summary})["web"]


class TestBulk:
    def test_generated_rows_match_those_of_add_and_the_relay(self, engine: Engine) -> None:
        url = engine.url.render_as_string(hide_password=False)
        bulk(url, BulkSpec(sent=30, pending=20, destination="orders"))
        with engine.connect() as connection:
            event = connection.execute(select(outbox_event).where(outbox_event.c.id == 31)).one()
            ready = connection.execute(select(outbox_ready).order_by(outbox_ready.c.id)).fetchall()
            receipts = connection.execute(select(outbox_receipt)).fetchall()

        assert [row.id for row in ready] == list(range(31, 51))
        assert len(receipts) == 30
        assert (ready[0].key_hash, ready[0].partition_no) == (
            hash_of(event.event_key),
            partition_of(hash_of(event.event_key)),
        )
        assert len(event.event_id) == 36
        assert len(json.loads(event.payload)["text"]) == 289

    def test_events_can_be_made_ready_later_behind_a_dead_letter(self, engine: Engine) -> None:
        url = engine.url.render_as_string(hide_password=False)
        bulk(url, BulkSpec(sent=1, pending=3, destination="orders", keys=1, ready=False))
        insert_hold(url, "orders")
        with engine.connect() as connection:
            before = connection.execute(select(outbox_ready)).fetchall()
        make_ready(url)
        with engine.connect() as connection:
            after = connection.execute(select(outbox_ready)).fetchall()
            held = connection.execute(select(outbox_hold)).one()

        assert (len(before), len(after)) == (0, 3)
        assert (held.key_hash, held.partition_no) == (after[0].key_hash, after[0].partition_no)

    def test_mysql_reads_a_few_rows_for_each_generated_event(self, mysql_url: str) -> None:
        events = 30_000
        install_tables(mysql_url)
        with create_engine(mysql_url, poolclass=NullPool).connect() as connection:
            Filler(connection, BulkSpec(0, events, "orders", chunk=1_000)).fill()
            counters = connection.execute(text("SHOW SESSION STATUS LIKE 'Handler_read%'"))
            rows_read = sum(int(count) for _name, count in counters)

        assert rows_read < 10 * events


class TestDistance:
    @pytest.mark.usefixtures("mysql_url", "kafka_url")
    def test_no_side_bypasses_the_delay(self, capsys: pytest.CaptureFixture[str]) -> None:
        arguments = ["--partitions", "3", "--delays", "100", "--rate", "20", "--seconds", "1", "--rounds", "1"]
        with locked(CHECKOUT / ".services" / "kafka-address-map.lock"):  # The lab's tests use the same ports.
            assert main(["distance", *arguments, "--json"]) == 0
        summary = json.loads(capsys.readouterr().out)

        (case,) = summary["cases"]
        assert [result["p50"] >= 100 for (result,) in case["every_round"].values()] == [True] * 3
        assert "| 3 | 100 |" in render_sections({"distance": summary})["distance"]


class TestCounters:
    @pytest.mark.parametrize("server", ["postgres", "mysql"])
    def test_counters_report_the_writes_of_one_account(self, server: str, request: pytest.FixtureRequest) -> None:
        request.getfixturevalue(f"{server}_url")
        with fresh_database(server) as url, dedicated_account(url) as account_url:
            install_tables(url)
            bulk(url, BulkSpec(0, 100, "orders"))
            counters = Counters(url, account_url)
            before = counters.read_when_stable()
            worker = create_engine(account_url)
            with worker.begin() as connection:
                deleted = connection.execute(outbox_ready.delete()).rowcount
            worker.dispose()
            counts = difference(counters.read_when_stable(), before)
            counters.close()

        assert deleted == 100
        assert per_event(counts, 100)["rows_deleted"] == 1.0
        assert counts["rows_written"] == 100
        assert counts["commits"] >= 1


class TestFigures:
    def test_latency_is_measured_from_commit_to_first_arrival(self) -> None:
        commits = [(f"e{n}", n * 1_000_000) for n in range(100)]
        seen = [(event_id, moment + 2_000_000) for event_id, moment in commits]

        assert latency_percentiles(commits, [*seen, ("e0", 10**12)]) == {
            "p50": 2.0,
            "p99": 2.0,
            "max": 2.0,
            "events": 100,
        }

    def test_chart_is_valid_svg_with_a_dark_theme(self) -> None:
        svg = bar_chart("Rate", "Higher is better", {"MySQL & Kafka": [Bar("raw <loop>", 1200.4, highlighted=False)]})

        assert ElementTree.fromstring(svg).tag.endswith("svg")
        assert "prefers-color-scheme:dark" in svg
        assert ">1,200<" in svg


class TestRounds:
    def test_order_of_the_sides_is_reversed_every_round(self) -> None:
        assert [side for _, side in alternate_sides(3)] == ["product", "raw", "raw", "product", "product", "raw"]

    def test_fill_writes_events_like_add(self, engine: Engine) -> None:
        with engine.connect() as connection:
            fill(connection, 25, "orders", 300)
            event = connection.execute(select(outbox_event).where(outbox_event.c.id == 25)).one()
            ready = connection.execute(select(outbox_ready).where(outbox_ready.c.id == 25)).one()
            count = connection.execute(select(outbox_ready)).fetchall()

        assert len(count) == 25
        assert len(event.payload) == 300
        json.loads(event.payload)
        assert (event.destination, event.event_key) == ("orders", event.aggregate_id)
        assert (ready.key_hash, ready.partition_no) == (
            hash_of(event.event_key),
            partition_of(hash_of(event.event_key)),
        )
        assert set(Message._fields) - {"key"} <= set(outbox_event.c.keys())

    def test_fill_writes_unordered_events_like_add(self, engine: Engine) -> None:
        event: Event[dict[str, str]] = Event({}, type="order.created", aggregate=("order", "order-0000"), ordered=False)
        with engine.connect() as connection:
            fill(connection, 20, "orders", 300, keys=1, ordered=False)
            Outbox(bind=engine).add(connection, event, to="orders")
            connection.commit()
            keys = connection.scalars(select(outbox_event.c.event_key)).all()
            hashes = connection.scalars(select(outbox_ready.c.key_hash)).all()

        assert set(keys) == {"order-0000"}
        assert len(set(hashes)) == 21
        assert all(key_hash >= UNORDERED for key_hash in hashes)

    def test_round_fails_if_a_receipt_is_missing(self, engine: Engine) -> None:
        receipt = {"destination_no": 0, "sent_at": text("CURRENT_TIMESTAMP"), "relay": "raw", "token": 1}
        with engine.begin() as connection:
            for number in (1, 2):
                connection.execute(insert(outbox_receipt).values(id=number, **receipt))
        url = engine.url.render_as_string(hide_password=False)

        verify(url, 2)
        with pytest.raises(RuntimeError, match="3 events have 2 receipts"):
            verify(url, 3)

    def test_round_fails_if_ready_rows_remain(self, engine: Engine) -> None:
        with engine.connect() as connection:
            fill(connection, 1, "orders", 300)

        with pytest.raises(RuntimeError, match="1 are ready"):
            verify(engine.url.render_as_string(hide_password=False), 0)

    def test_round_fails_if_too_many_messages_arrive(self) -> None:
        with pytest.raises(RuntimeError, match="3 messages arrived, not 2"):
            wait_for_arrival(Broker("null:", "orders", lambda: 3), 2)

    def test_the_raw_loop_stops_when_a_row_was_lost(self) -> None:
        check_row_count(5, 5)
        with pytest.raises(RuntimeError, match="2 of 5 rows were lost"):
            check_row_count(3, 5)


class TestReport:
    def test_the_ratio_is_the_products_median_rate_over_the_raw_loops(self) -> None:
        product, raw = [figures(2.0), figures(4.0), figures(2.5)], [figures(1.0), figures(1.25), figures(9.0)]

        summary = summarize(TASK, {"product": product, "raw": raw}, {"mysql": "9"})

        assert summary["product"]["events_per_second"] == 400
        assert summary["raw"]["events_per_second"] == 800
        assert summary["ratio"] == 0.5
        assert summary["product"]["rates"] == [500, 250, 400]

    def test_cost_per_event_is_reported_for_each_part(self) -> None:
        summary = summarize(TASK, {"product": [figures(1.0)], "raw": [figures(1.0)]}, {})

        cost = summary["product"]["microseconds_per_event"]
        assert cost == {"take": 100.0, "publish": 200.0, "settle": 300.0}
        assert summary["product"]["cpu_microseconds_per_event"] == 500.0

    def test_summary_is_formatted_as_a_table(self) -> None:
        table = format_table(summarize(TASK, {"product": [figures(2.0)], "raw": [figures(1.0)]}, {}))

        assert table.splitlines()[0] == "mysql -> kafka, 1,000 events, batch 100"
        assert table.splitlines()[-1] == "ratio 0.50"


class TestSources:
    def test_medians_are_shown(self) -> None:
        rates = {"polling": [500, 600, 400], "tuned": [400, 400, 1]}
        lags = {"p50_ms": 4.0, "p99_ms": 9.0}
        rounds = {
            side: [{"events_per_second": rate, **lags} for rate in side_rates] for side, side_rates in rates.items()
        }
        run = {"bench": "sources", "database": "mysql", "broker": "kafka", "machine": facts() | {"busy_before": 0.02}}

        summary = run | {"rounds": 3} | sources.summarize(rounds)

        assert "| MySQL → Kafka | Pillarbox, polling | 500 (400" in render_sections({"sources": summary})["senders"]

    @pytest.mark.timeout(600)
    @pytest.mark.usefixtures("postgres_url", "kafka_url")
    def test_latency_is_measured_after_all_backlogs(self, capsys: pytest.CaptureFixture[str]) -> None:
        sizes = "--sides polling two tuned --events 2000 --rate 20 --seconds 2 --rounds 1"
        assert main(["sources", *sizes.split(), "--json"]) == 0
        output = capsys.readouterr()

        assert re.findall(r"round 1, (\w+): \{'(\w+)", output.err) == [
            ("polling", "events_per_second"),
            ("two", "events_per_second"),
            ("tuned", "events_per_second"),
            ("polling", "p50_ms"),
            ("tuned", "p50_ms"),
        ]

        results = {"sources": json.loads(output.out)}
        assert "| Pillarbox, two relays |" in render_sections(results)["senders"]
        assert "two relays" in render_charts(results)["benchmark-throughput.svg"]


@pytest.mark.timeout(600)
@pytest.mark.usefixtures("mysql_url", "kafka_url")
def test_debezium_is_also_measured_with_its_receipts(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["confirm", "--database=mysql", "--events=2000", "--warm-up=2000", "--rounds=1", "--json"]) == 0

    summary = json.loads(capsys.readouterr().out)
    _relay, debezium, with_receipts = confirm.read_figures(summary)
    assert 0 < with_receipts.value < debezium.value
    assert "| MySQL → Kafka |" in render_sections({"confirm": summary})["confirm"]


@pytest.mark.usefixtures("postgres_url", "mysql_url")
@pytest.mark.parametrize("server", ["postgres", "mysql"])
def test_the_cost_of_published_rows_includes_the_server(server: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["rows", "--database", server, "--rounds", "3", "--json"]) == 0

    times = json.loads(capsys.readouterr().out)["milliseconds"]
    assert 0 < times["plain save, server"] < times["plain update, server"] < times["published update, server"]


@pytest.mark.usefixtures("postgres_url")
def test_add_is_compared_with_a_hand_written_insert(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["add", "--rounds", "1", "--transactions", "1", "--json"]) == 0

    summary = json.loads(capsys.readouterr().out)
    for framework, kinds in summary["results"].items():
        calls = {kind: result["calls"] for kind, (result,) in kinds.items()}
        assert calls["without"] < calls["hand-written"] < calls["after"] < calls["before"]
        assert f"| {framework}, PostgreSQL |" in render_sections({"add": summary})["add"]


class TestHandlers:
    def test_a_round_lasts_long_enough_if_the_worker_becomes_faster(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(Pipeline, "send", lambda _, count: count / 500)
        pipeline = Pipeline(SYNC, Mock(), "", Path(), rate=100)

        assert pipeline.measure_rate(10) >= 10
        assert pipeline.rate == pytest.approx(500)

    @pytest.mark.timeout(600)
    @pytest.mark.usefixtures("postgres_url", "redis_url")
    @pytest.mark.parametrize(
        "case",
        [
            *("latency", "latency-session", "wait", "session", "connection", "network", "read-wait-equal-connections"),
            *("batch", "connection-batch-20", "network-batch-20", "asyncpg", "equal-concurrency"),
        ],
    )
    def test_every_contender_is_measured_and_shown(self, case: str, capsys: pytest.CaptureFixture[str]) -> None:
        sizes = "--rounds 1 --seconds 0.1 --sparse-events 1 --waiting 20"
        assert main(["handlers", case, *sizes.split(), "--json"]) == 0

        summary = json.loads(capsys.readouterr().out)
        assert list(summary["median"]) == [contender.name for contender in CASES[case].contenders]
        sections = render_sections({f"handlers-{case}": summary})
        assert sections["handlers"].startswith("|")

    @pytest.mark.timeout(600)
    @pytest.mark.usefixtures("postgres_url", "redis_url", "rabbitmq_url")
    def test_tasks_are_compared_with_the_peer_and_with_delay(self, capsys: pytest.CaptureFixture[str]) -> None:
        sizes = "--tasks 3000 --seconds 0.5 --rounds 1 --single-tasks 1"
        assert main(["tasks", *sizes.split(), "--json"]) == 0

        tables = render_sections({"tasks": json.loads(capsys.readouterr().out)})["tasks"]
        for label in ("RabbitMQ, 2 ms network", "Redis: one task", "Redis: connections", "with confirmations"):
            assert label in tables

    @pytest.mark.usefixtures("mysql_url")
    def test_a_quiet_service_is_measured_on_mysql(
        self, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setitem(CASES, "latency-quiet", CASES["latency-quiet"]._replace(interval=0.5))
        sizes = "--rounds 1 --sparse-events 1"
        assert main(["handlers", "latency-quiet", "--database", "mysql", *sizes.split(), "--json"]) == 0

        table = render_sections({"quiet": json.loads(capsys.readouterr().out)})["handlers"]
        assert "| MySQL: Commit to INSERT, one event every 0.5 s, median ms |" in table


@pytest.mark.usefixtures("postgres_url")
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_scenario_is_measured(scenario: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["scenarios", scenario, "--seconds", "1", "--json"]) == 0
    summary = json.loads(capsys.readouterr().out)
    assert min(value for values in summary["rounds"].values() for value in values) > 0
    assert render_sections({scenario: summary})["scenarios"].startswith("|")


@pytest.mark.usefixtures("postgres_url", "kafka_url", "rabbitmq_url", "nats_url")
@pytest.mark.parametrize("setup", SETUPS)
def test_scale_out_is_measured(setup: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["scale", "--setups", setup, "--processes", "1", "2", "--seconds", "1", "--json"]) == 0
    summary = json.loads(capsys.readouterr().out)

    one, two = summary["results"][setup]
    assert 0 < one["rate"] <= 5  # Five workers sleep for a second per event.
    assert 0 < two["rate"] <= 10  # The command has waited until both processes handled events.
    assert f"| {SETUPS[setup].label} |" in render_sections({"scale": summary})["scale"]


@pytest.mark.parametrize(
    ("effects", "wrong"),
    [
        pytest.param([(0, 1.0), (1, 1.0), (2, 2.0)], set(), id="unfinished but in order"),
        pytest.param([(2, 1.0), (0, 2.0)], {7}, id="reordered"),
        pytest.param([(0, 1.0), (3, 2.0)], {7}, id="skipped"),
        pytest.param([(1, 1.0), (1, 2.0)], {8}, id="repeated"),
        pytest.param([(0, 1.0), (2, 1.5)], {7}, id="overlapping"),
    ],
)
def test_keys_out_of_order_are_found(effects: list[tuple[int, float]], wrong: set[int]) -> None:
    assert find_keys_out_of_order([7, 8, 7, 7], effects, sleep=1.0) == wrong


@pytest.mark.usefixtures("postgres_url")
def test_batches_deadlock_unless_they_follow_the_guide(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["batches", "--events", "600", "--rounds", "1", "--json"]) == 0
    deadlocks = json.loads(capsys.readouterr().out)["deadlocks"]

    assert [variant for variant, count in deadlocks.items() if count] == ["batch=100"]


@pytest.mark.usefixtures("mysql_url", "postgres_url", "rabbitmq_url")
def test_orders_fail_as_often_as_requested(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["orders", "--failures", "20", "--rate", "10", "--json"]) == 0
    summary = json.loads(capsys.readouterr().out)

    assert summary["totals"]["cancelled, no stock"] >= 20
    assert "| Time to drain" in render_sections({"orders": summary})["orders"]


class TestPeers:
    def test_each_figure_is_compared_with_the_peer_that_is_best_at_it(self) -> None:
        rounds = [
            {
                "Pillarbox": {"p50_ms": p50, "p99_ms": 10, "events_per_second": 900},
                "Pillarbox on MySQL": {"p50_ms": 1, "p99_ms": 1, "events_per_second": 9000},
                "txoutbox": {"p50_ms": 2, "p99_ms": 40, "events_per_second": 100},
                "PgQueuer": {"p50_ms": 3, "p99_ms": 20, "events_per_second": 300},
            }
            for p50 in (4, 90, 5)
        ]

        assert peers.summarize(rounds)["ratio"] == {"p50_ms": 2.5, "p99_ms": 0.5, "events_per_second": 3}

    def test_only_events_of_the_same_key_count_as_reordered(self) -> None:
        assert count_reordered(dict.fromkeys([2, 1, KEYS + 3, 3, KEYS + 1], 0.0)) == 1

    @pytest.mark.usefixtures("rabbitmq_url")
    def test_a_duplicate_does_not_make_up_for_a_missing_event(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr("bench.peers.queues.SILENCE_TIMEOUT", 0.2)
        with fresh_virtual_host() as broker, fresh_queue(broker, "peers", "classic") as queue:
            for number in (0, 1, 1):
                body = json.dumps(payload_of(number))
                queue.channel.basic_publish("", queue.name, body, pika.BasicProperties(delivery_mode=2))

            with pytest.raises(RuntimeError, match="of 3 events arrived"):
                queue.receive(range(3))

    @pytest.mark.timeout(600)
    @pytest.mark.usefixtures("postgres_url", "mysql_url", "rabbitmq_url")
    def test_every_peer_is_measured_and_shown(self, capsys: pytest.CaptureFixture[str]) -> None:
        sizes = "--rounds 1 --sparse-events 1 --steady-seconds 0.2 --events 5000 --qualifying-seconds 0.2"
        assert main(["peers", *sizes.split(), "--json"]) == 0

        results = {"peers": json.loads(capsys.readouterr().out)}
        assert results["peers"]["backlog"]["median"]["Pillarbox"]["reordered"] == 0
        for shown in (render_sections(results)["peers"], *render_charts(results).values()):
            assert all(name in shown for name in ("Pillarbox", "txoutbox", "faststream-outbox", "PgQueuer"))
