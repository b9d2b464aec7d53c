"""The alarms example handles duplicate and invalid input, on a real MySQL server."""

import json
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from uuid import uuid4

import pytest
from sqlalchemy import Engine, insert, text

from examples.alarms import settings
from examples.alarms.recorder import record
from examples.alarms.service import store_reports
from examples.alarms.tables import devices, metadata
from pillarbox import Pillarbox, install

GARBAGE = [b"", b"\xff\x00", b"[]", b'{"id":"\xff"}', b'{"x":' + b"[" * 100_000]


@pytest.fixture
def engine(mysql_url: str) -> Iterator[Engine]:
    engine = settings.engine(mysql_url)
    metadata.create_all(engine)
    install(engine, ["outbox"])
    with engine.begin() as connection:
        connection.execute(insert(devices).values(id=1, max_temperature=60))
    yield engine
    engine.dispose()


def message(**changes: object) -> bytes:
    """Return a message that is valid both as a report and as a reading."""
    good = {"id": str(uuid4()), "device": 1, "at": time.time(), "temperature": 80, "voltage": 48, "charge": 50}
    return json.dumps(good | changes).encode()


def submit_reports(engine: Engine, *bodies: bytes) -> list[str]:
    with engine.begin() as connection:
        return store_reports(
            connection, Pillarbox(engine, broker="database", routes={"alarm.changed": "alarms"}), bodies
        )


def rows(engine: Engine, sql: str) -> list[Any]:
    with engine.connect() as connection:
        return list(connection.execute(text(sql)))


def test_a_duplicate_report_is_acknowledged_again_and_stored_once(engine: Engine) -> None:
    """Duplicates arrive within one batch, at several services concurrently, and after the device has recovered."""
    hot, cool = message(), message(temperature=30)
    with ThreadPoolExecutor(4) as services:
        assert list(services.map(lambda _: submit_reports(engine, hot, hot), range(4))) == [["stored", "stored"]] * 4
    assert submit_reports(engine, cool) + submit_reports(engine, hot) == ["stored", "stored"]

    first, second = (json.loads(body)["id"] for body in (hot, cool))
    assert rows(engine, "SELECT id, state FROM alarms ORDER BY number") == [(first, "raised"), (second, "recovered")]
    assert rows(engine, "SELECT event_id FROM pillarbox_event ORDER BY id") == [(first,), (second,)]


def test_invalid_reports_are_counted_and_an_alarm_dated_1970_is_stored(engine: Engine) -> None:
    unreadable = [*GARBAGE, message(temperature=float("nan")), message(temperature=1e300), message(device=2**70)]
    *refusals, unknown, stored = submit_reports(engine, *unreadable, message(device=2), message(at=12))

    assert {refusal.partition(":")[0] for refusal in refusals} == {"unreadable report"}
    assert (unknown, stored) == ("report from an unknown device: add 2 to the table devices", "stored")
    counted = dict(rows(engine, "SELECT reason, times FROM rejections"))
    assert counted == {"unreadable report": len(unreadable), "report from an unknown device": 1}
    assert rows(engine, "SELECT device_clock, at > UNIX_TIMESTAMP() - 3600 FROM alarms") == [(12, True)]


def test_invalid_readings_are_counted_and_a_valid_one_is_stored_once(engine: Engine) -> None:
    good = message()
    for bodies in ([*GARBAGE, message(voltage=float("nan")), good, message(device=2), message(at=12)], [good, b""]):
        with engine.begin() as connection:
            record(connection, [(body, time.time()) for body in bodies])

    assert rows(engine, "SELECT device, voltage, temperature, charge FROM readings") == [(1, 48, 80, 50)]
    assert dict(rows(engine, "SELECT reason, times FROM rejections")) == {
        "unreadable reading": len(GARBAGE) + 2,
        "reading from an unknown device": 1,
        "reading with a wrong clock": 1,
    }
