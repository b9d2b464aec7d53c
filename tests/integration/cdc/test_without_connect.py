"""An outbox in Debezium's hands, as applications, relays and commands see it. No Kafka Connect runs here."""

from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import pytest
from sqlalchemy import Engine

from pillarbox import Event, Outbox, relay_for
from pillarbox.errors import NotForDebezium, WrongSource
from pillarbox.store.connections.engines import relay_engine
from pillarbox.store.log import capture
from pillarbox.store.log.switching import use_connector, use_log
from pillarbox.store.migrations.install import install
from tests.acceptance.processes import Inline

pytestmark = pytest.mark.parametrize("database_name", ["postgres", "mysql"], indirect=True)
EVENT = Event({}, type="t")


@pytest.fixture
def engine(database_url: str) -> Iterator[Engine]:
    engine = relay_engine(database_url)
    install(engine, ["outbox"])
    yield engine
    engine.dispose()


def test_what_debezium_cannot_do_is_refused_and_no_relay_is_missed(
    engine: Engine, database_url: str, inline: Inline, tmp_path: Path
) -> None:
    use_connector(engine, "shop")
    with pytest.raises(NotForDebezium), engine.begin() as connection:
        Outbox().add(connection, EVENT, ["a", "b"])
    with pytest.raises(NotForDebezium), engine.begin() as connection:
        Outbox().add(connection, EVENT, "a", available_at=datetime(2200, 1, 1, tzinfo=UTC))
    with engine.begin() as connection:
        Outbox().add(connection, EVENT, "a")
    with pytest.raises(WrongSource):
        relay_for(database_url, f"embedded:///{tmp_path}/log").run(until_empty=True)
    with pytest.raises(WrongSource):
        use_log(engine)
    assert inline.run("status", "--database", database_url, "--json").json["findings"] == []


def test_a_snapshot_has_exactly_the_events_that_are_not_settled(engine: Engine) -> None:
    with engine.begin() as connection:
        Outbox().add(connection, EVENT, "a")
    use_connector(engine, "shop")
    with engine.begin() as connection:
        Outbox().add_all(connection, [EVENT] * 3, "a")
        assert [capture.settle_page(connection, 2), capture.settle_page(connection, 2)] == [2, None]

        assert connection.exec_driver_sql(capture.captured_table(connection).snapshot).scalars().all() == [3, 4]
        states = connection.exec_driver_sql("SELECT status FROM outbox_status ORDER BY id").scalars().all()
        assert states == ["SENT", "SENT", "PENDING", "PENDING"]
        assert connection.exec_driver_sql("SELECT * FROM outbox_ready").all() == []


def test_config_masks_secrets_and_bad_input_is_named(engine: Engine, database_url: str, inline: Inline) -> None:
    where = {"PILLARBOX_DATABASE": database_url, "PILLARBOX_BROKER": "kafka://a,b:1"}

    found = inline.run("cdc", "config", "--set", "database.password=s3cret", env=where).json["config"]

    assert found["database.password"] == "***"
    assert found["table.include.list"].endswith(r"\.outbox_event")
    inline.run("cdc", "config", "--set", "snapshot.mode=no_data", env=where).says("PB-001", "snapshot.mode")
    inline.run("cdc", "config", "--name", "a'b", env=where).says("PB-001")
    inline.run("cdc", "config", "--broker", "amqp://host", env=where).says("PB-002")
    inline.run("cdc", "status", "--connect", "connect:8083", env=where).says("PB-002")
    inline.run("cdc", "check", "--connect", "http://u:s3cret@127.0.0.1:1", env=where).says("PB-112", "http://***@")
    inline.run("cdc", "plugin", "--libs", ".", "--out", ".").says("PB-001", "connect-api")
