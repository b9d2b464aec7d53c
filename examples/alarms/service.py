"""The alarm service: hears reports, decides, commits each alarm with its event, and only then answers.

``python -m examples.alarms.service``. It may die at any line: what it has not answered, the device sends again.
"""

from collections.abc import Sequence
from dataclasses import asdict

import msgspec
from sqlalchemy import Connection, func, insert, select

from pillarbox import Event, Outbox

from . import settings
from .events import AlarmChanged, State
from .messages import Report, checked_time
from .mqtt import Mqtt, correlation_of
from .rejections import Rejection, count_rejections
from .tables import alarms, devices

BATCH = 500
"""Reports in one transaction, at most: a storm is many short transactions, not one huge one."""


def decide(report: Report, limit: float, now: float) -> AlarmChanged:
    """What a report means. A wrong clock is no reason to ignore a fire."""
    state: State = "raised" if report.temperature > limit else "recovered"
    return AlarmChanged(report.device, state, report.temperature, checked_time(report.at, now))


def take(connection: Connection, outbox: Outbox, bodies: Sequence[bytes]) -> list[str]:
    """Store the reports that are new. Returns an answer for each body, to be sent after the commit."""
    parsed = [_parse(body) for body in bodies]
    limits = _lock_devices(connection, {one.device for one in parsed if isinstance(one, Report)})
    checked = [
        Rejection("report from an unknown device", f"add {one.device} to the table devices")
        if isinstance(one, Report) and one.device not in limits
        else one
        for one in parsed
    ]
    count_rejections(connection, checked)
    if new := _new(connection, [one for one in checked if isinstance(one, Report)]):
        now = float(connection.execute(select(func.unix_timestamp(func.now(6)))).scalar_one())
        _store(connection, outbox, {one: decide(one, limits[one.device], now) for one in new})
    return ["stored" if isinstance(one, Report) else f"{one.reason}: {one.detail}" for one in checked]


def _store(connection: Connection, outbox: Outbox, decided: dict[Report, AlarmChanged]) -> None:
    """Rows and events, in one transaction. The device is the ordering key: "recovered" never overtakes "raised"."""
    rows = [{"id": str(report.id), "device_clock": report.at, **asdict(alarm)} for report, alarm in decided.items()]
    events = [Event(alarm, id=report.id, aggregate=("device", alarm.device)) for report, alarm in decided.items()]
    connection.execute(insert(alarms), rows)
    outbox.add_all(connection, events)


def _parse(body: bytes) -> Report | Rejection:
    try:
        return msgspec.json.decode(body, type=Report)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        return Rejection("unreadable report", f"{error}: {body[:200]!r}")


def _lock_devices(connection: Connection, ids: set[int]) -> dict[int, float]:
    """Their limits. A second service with a report of the same device waits here."""
    found = connection.execute(select(devices).where(devices.c.id.in_(ids)).order_by(devices.c.id).with_for_update())
    return {row.id: row.max_temperature for row in found}


def _new(connection: Connection, reports: Sequence[Report]) -> list[Report]:
    """Looking before inserting is safe only because the devices are locked; the unique key has the last word."""
    by_id = {str(one.id): one for one in reports}
    known = set(connection.scalars(select(alarms.c.id).where(alarms.c.id.in_(by_id))))
    return [report for key, report in by_id.items() if key not in known]


def main() -> None:
    """Run until killed. A database error ends it, too: its supervisor starts it again."""
    engine = settings.engine()
    outbox = Outbox(bind=engine, routes={AlarmChanged: settings.named("alarms")})
    mqtt = Mqtt(settings.named("reports/+"))
    while True:
        if messages := mqtt.receive(BATCH):
            with engine.begin() as connection:
                answers = take(connection, outbox, [bytes(one.payload) for one in messages])
            for message, answer in zip(messages, answers, strict=True):
                gateway = message.topic.rpartition("/")[2]
                mqtt.send(settings.named(f"answers/{gateway}"), answer.encode(), correlation_of(message))


if __name__ == "__main__":
    main()
