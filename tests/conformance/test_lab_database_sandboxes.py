"""The behavior that all database sandboxes share, tested on SQLite, PostgreSQL, MySQL and MariaDB."""

import re
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from uuid import UUID, uuid4

import pytest
from sqlalchemy import Connection, Engine, create_engine, insert, make_url, text

from pillarbox import Event, Inbox, Outbox, relay_for
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.errors import InvalidUrlError
from pillarbox_lab.alarms import create_plain_engine, lab_alarm, lab_notification
from pillarbox_lab.model import EventId, Facts, NotVisible, Record, Row
from pillarbox_lab.ports import Address
from pillarbox_lab.sandboxes import (
    BrokerSandbox,
    DatabaseSandbox,
    broker_sandbox,
    check_name_conflicts,
    database_sandbox,
    remove_leftovers,
)
from pillarbox_lab.sandboxes.database import find_conflicting_databases
from pillarbox_lab.sandboxes.dialects import Mysql
from pillarbox_lab.sandboxes.reservations import OWNERSHIP_MARKER, PREFIX
from services.access import fresh_database
from tests.support.plugins.services_fixtures import require_server


@pytest.fixture(autouse=True, scope="module")
def state_home(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", str(tmp_path_factory.mktemp("state")))
        yield


@pytest.fixture(scope="module", params=["sqlite", "postgres", "mysql", "mariadb"])
def database_name(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(scope="module")
def server(database_name: str, request: pytest.FixtureRequest) -> str | None:
    """The URL passed to the lab, or None for SQLite."""
    return None if database_name == "sqlite" else require_server(request, database_name).url


@pytest.fixture(scope="module")
def sandbox(server: str | None) -> Iterator[DatabaseSandbox]:
    """A sandbox shared by the tests that only add their own events."""
    with database_sandbox(server, "W2-S5") as created:
        yield created


@pytest.fixture(scope="module")
def shop(sandbox: DatabaseSandbox) -> Iterator[Engine]:
    engine = create_own_engine(sandbox.shop_url)
    yield engine
    engine.dispose()


@pytest.fixture
def broker() -> Iterator[BrokerSandbox]:
    with broker_sandbox(None, "W2-S5") as created:
        yield created


def _new_event_id() -> EventId:
    return EventId(str(uuid4()))


def _status(facts: Facts) -> str | None:
    assert isinstance(facts.outbox, Row)
    return facts.outbox.columns["status"]


def _raise_alarm(connection: Connection, event_id: EventId) -> None:
    connection.execute(insert(lab_alarm), {"event_id": event_id, "device": "boiler-7"})


class TestFacts:
    def test_facts_cover_an_event_from_its_business_row_to_its_effects(
        self, sandbox: DatabaseSandbox, shop: Engine, broker: BrokerSandbox
    ) -> None:
        event, started = _new_event_id(), time.time()
        with shop.begin() as connection:
            _raise_alarm(connection, event)
            alarm_event = Event({"celsius": 91}, type="lab.test", aggregate=("device", "boiler-7"), id=UUID(event))
            Outbox().add(connection, alarm_event, to=broker.destination)
        (before,) = sandbox.facts([event], broker.records())
        assert _status(before) == "PENDING"
        assert before.records == before.history == ()

        relay_for(sandbox.shop_url, broker.url).run(until_empty=True)
        consumers = create_own_engine(sandbox.consumers_url)
        with consumers.begin() as connection:
            assert Inbox("bell").once(connection, event)
            connection.execute(insert(lab_notification), {"consumer": "bell", "event_id": event})
        with consumers.begin() as connection:
            connection.execute(insert(lab_notification), {"consumer": "log", "event_id": event})
            connection.execute(insert(lab_notification), {"consumer": "log", "event_id": event})
        consumers.dispose()

        (after,) = sandbox.facts([event], broker.records())
        ended = time.time()
        assert after.business is not None
        assert after.business.columns["device"] == "boiler-7"
        assert _status(after) == "SENT"
        assert [row.table for row in after.history] == ["pillarbox_receipt"]
        assert not isinstance(after.records, NotVisible)
        assert [record.event_id for record in after.records] == [event]
        assert {name: len(rows) for name, rows in after.inbox_records.items()} == {"bell": 1}
        assert {name: len(rows) for name, rows in after.effects.items()} == {"bell": 1, "log": 2}
        for row in (after.business, *after.history, *after.inbox_records["bell"], *after.effects["log"]):
            assert row.at is not None
            assert started - 0.1 <= row.at - sandbox.clock_offset() <= ended + 0.1, row

    def test_rolled_back_event_has_no_rows(self, sandbox: DatabaseSandbox, shop: Engine) -> None:
        event = _new_event_id()
        with shop.connect() as connection:
            _raise_alarm(connection, event)
            Outbox().add(connection, Event({}, type="lab.test", id=UUID(event)), to="alarms")
            connection.rollback()
        (facts,) = sandbox.facts([event], ())
        assert facts.business is None
        assert facts.outbox is None
        assert facts.history == ()

    def test_uncommitted_rows_are_invisible_and_do_not_block_reading(
        self, sandbox: DatabaseSandbox, shop: Engine
    ) -> None:
        event = _new_event_id()
        with shop.connect() as connection:
            _raise_alarm(connection, event)
            (facts,) = sandbox.facts([event], ())
            assert facts.business is None

    def test_requested_events_come_first_followed_by_events_found_only_in_the_broker(
        self, sandbox: DatabaseSandbox
    ) -> None:
        first, second, ghost = _new_event_id(), _new_event_id(), _new_event_id()
        record = Record(ghost, "alarms[0]@0", {"id": ghost})
        facts = sandbox.facts([second, first], [record, Record(first, "alarms[0]@1", {}), record])
        assert [facts.event_id for facts in facts] == [second, first, ghost]
        assert facts[2].records == (record, record)

    def test_not_visible_records_are_passed_through(self, sandbox: DatabaseSandbox) -> None:
        (facts,) = sandbox.facts([_new_event_id()], NotVisible("no broker"))
        assert facts.records == NotVisible("no broker")

    def test_a_thousand_events_are_read_at_once(self, sandbox: DatabaseSandbox, shop: Engine) -> None:
        events = [_new_event_id() for _ in range(1_000)]
        with shop.begin() as connection:
            connection.execute(insert(lab_alarm), [{"event_id": event_id, "device": "boiler-7"} for event_id in events])
        assert all(facts.business is not None for facts in sandbox.facts(events, ()))

    def test_timestamps_keep_the_precision_of_the_database(self, sandbox: DatabaseSandbox, shop: Engine) -> None:
        events = [_new_event_id() for _ in range(3)]
        for event in events:
            with shop.begin() as connection:
                _raise_alarm(connection, event)
        rows = [facts.business for facts in sandbox.facts(events, ())]
        finer_than_milliseconds = any(row and row.at and round(row.at * 1e6) % 1_000 for row in rows)
        assert finer_than_milliseconds == (sandbox.name != "sqlite")


class TestSettings:
    def test_settings_describe_the_server_and_a_default_session(
        self, sandbox: DatabaseSandbox, database_name: str
    ) -> None:
        settings = sandbox.settings()
        assert settings["database"] == sandbox.name == database_name
        assert re.match(r"\d+\.\d+", settings["server_version"])
        assert settings["autocommit"] is False
        expected = {"sqlite": "SERIALIZABLE", "postgres": "READ COMMITTED"}
        assert settings["isolation_level"] == expected.get(database_name, "REPEATABLE READ")
        assert settings["relay_isolation_level"] == expected.get(database_name, "READ COMMITTED")
        durability = {
            "sqlite": {"journal_mode": "wal", "synchronous": "FULL"},
            "postgres": {"synchronous_commit": "on"},
        }
        for name, value in durability.get(database_name, {}).items():
            assert settings[name] == value
        if database_name in ("mysql", "mariadb"):
            assert settings["innodb_flush_log_at_trx_commit"] in ("0", "1", "2")
            assert isinstance(settings["sync_binlog"], str)

    def test_clock_offset_is_small(self, sandbox: DatabaseSandbox) -> None:
        assert abs(sandbox.clock_offset()) < 0.5

    def test_proxy_url_is_available_for_a_server_but_not_for_a_file(
        self, sandbox: DatabaseSandbox, database_name: str
    ) -> None:
        proxy_url = sandbox.url_through_proxy(sandbox.shop_url, 20_001)
        if database_name == "sqlite":
            assert sandbox.address is None
            assert proxy_url == sandbox.shop_url
            return
        url = make_url(sandbox.shop_url)
        assert sandbox.address == Address(str(url.host), url.port or 0)
        assert make_url(proxy_url) == url.set(host="127.0.0.1", port=20_001)


@pytest.mark.parametrize("database_name", ["sqlite", "postgres", "mysql", "mariadb"], indirect=True)
class TestIsolation:
    def test_second_sandbox_is_isolated_and_is_dropped_after_an_error_despite_open_locks(
        self, server: str | None, sandbox: DatabaseSandbox, shop: Engine
    ) -> None:
        event = _new_event_id()
        with shop.begin() as connection:
            _raise_alarm(connection, event)
        urls: list[str] = []

        def fail() -> None:
            with database_sandbox(server, "W1-S1") as other:
                urls.extend((other.shop_url, other.consumers_url))
                assert other.facts([event], ())[0].business is None
                connection = stack.enter_context(create_plain_engine(other.shop_url).connect())
                stack.callback(connection.invalidate)
                _raise_alarm(connection, event)
                raise ZeroDivisionError

        with ExitStack() as stack, pytest.raises(ZeroDivisionError):
            fail()
        assert not any(map(_database_exists, urls))
        check_name_conflicts(server, None)
        assert remove_leftovers(server, None) == []
        assert sandbox.facts([event], ())[0].business is not None


class TestNames:
    @pytest.fixture(autouse=True)
    def skip_sqlite(self, server: str | None) -> None:
        if server is None:
            pytest.skip("SQLite has no server on which names could conflict")

    def test_another_applications_database_is_a_conflict_and_is_not_dropped(self, server: str) -> None:
        # The database does not use the lab's prefix, because that would stop other tests' labs on this server.
        with fresh_database(server) as url:
            name = str(make_url(url).database)
            assert find_conflicting_databases(server, name) == [name]
            assert remove_leftovers(server, None) == []
            assert _database_exists(url)

    def test_another_machine_recognizes_the_sandbox_by_its_marker(
        self, server: str, sandbox: DatabaseSandbox, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "another machine"))
        name = str(make_url(sandbox.shop_url).database)
        assert find_conflicting_databases(server, name) == []
        assert remove_leftovers(server, None) == [], "the run may still be active on the other machine"
        assert _database_exists(sandbox.shop_url)

    def test_database_without_a_marker_is_recognized_only_by_its_journal(
        self, server: str, sandbox: DatabaseSandbox, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        name = str(make_url(sandbox.consumers_url).database)
        with _marker_removed(sandbox.consumers_url, name):
            assert find_conflicting_databases(server, name) == []
            monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "another machine"))
            assert find_conflicting_databases(server, name) == [name]
        assert find_conflicting_databases(server, name) == []

    def test_names_consist_of_the_prefix_a_random_part_and_a_suffix(self, sandbox: DatabaseSandbox) -> None:
        for url, suffix in ((sandbox.shop_url, "shop"), (sandbox.consumers_url, "consumers")):
            assert re.fullmatch(f"{PREFIX}[0-9a-f]{{12}}_{suffix}", str(make_url(url).database))


def test_sqlite_url_is_rejected() -> None:
    with pytest.raises(InvalidUrlError, match="its own SQLite files"), database_sandbox("sqlite:///shop.db", "W1-S1"):
        pass


def _database_exists(url: str) -> bool:
    parsed = make_url(url)
    if parsed.get_backend_name() == "sqlite":
        return Path(str(parsed.database)).exists()
    names = {"postgresql": "SELECT datname FROM pg_database"}.get(parsed.get_backend_name(), "SHOW DATABASES")
    engine = create_engine(
        parsed.set(database="postgres" if parsed.get_backend_name() == "postgresql" else "information_schema")
    )
    with engine.connect() as connection:
        databases = set(connection.scalars(text(names)))
    engine.dispose()
    return parsed.database in databases


@contextmanager
def _marker_removed(url: str, name: str) -> Iterator[None]:
    """Simulate a run killed before it set the marker. Keep this brief, because other labs would refuse to run."""
    postgres = url.startswith("postgresql")
    engine = create_engine(url)
    with engine.begin() as connection:
        unmark = f'COMMENT ON DATABASE "{name}" IS NULL' if postgres else f"DROP TABLE {Mysql.marker_table}"
        connection.exec_driver_sql(unmark)
    try:
        yield
    finally:
        marker_table = OWNERSHIP_MARKER.replace("'", "''")
        with engine.begin() as connection:
            connection.exec_driver_sql(
                f"COMMENT ON DATABASE \"{name}\" IS '{marker_table}'"
                if postgres
                else f"CREATE TABLE {Mysql.marker_table} (one INT PRIMARY KEY) COMMENT = '{marker_table}'"
            )
        engine.dispose()
