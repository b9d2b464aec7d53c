"""The alarm service: receive reports, commit each alarm with its event, and then reply to the device.

Run it with ``python -m examples.alarms.service``. It can safely crash at any point, because a device resends every
report that has no reply.
"""

from collections.abc import Sequence
from dataclasses import asdict

import msgspec
from sqlalchemy import Connection, func, insert, select

from pillarbox import Event, Pillarbox

from . import settings
from .events import AlarmChanged, State
from .messages import Report, checked_time
from .mqtt import Mqtt, correlation_of
from .rejections import Rejection, count_rejections
from .tables import alarms, devices

BATCH = 500
"""The maximum number of reports per transaction. It keeps transactions short during an alarm storm."""


def decide(report: Report, limit: float, now: float) -> AlarmChanged:
    """Turn a report into an alarm. A report is accepted even if the device's clock is wrong."""
    state: State = "raised" if report.temperature > limit else "recovered"
    return AlarmChanged(report.device, state, report.temperature, checked_time(report.at, now))


def store_reports(connection: Connection, box: Pillarbox, bodies: Sequence[bytes]) -> list[str]:
    """Store the new reports. Return a reply for each body, which the caller sends after the commit."""
    parsed = [_parse(body) for body in bodies]
    device_ids = {item.device for item in parsed if isinstance(item, Report)}
    limits = _lock_devices(connection, device_ids)
    checked = [_check_device(item, limits) for item in parsed]
    count_rejections(connection, checked)

    reports = [item for item in checked if isinstance(item, Report)]
    new_reports = _new_reports(connection, reports)
    if new_reports:
        database_time = select(func.unix_timestamp(func.now(6)))
        now = float(connection.execute(database_time).scalar_one())
        decided = {report: decide(report, limits[report.device], now) for report in new_reports}
        _store(connection, box, decided)

    return [_format_reply(item) for item in checked]


def _store(connection: Connection, box: Pillarbox, decided: dict[Report, AlarmChanged]) -> None:
    """Write the alarms and their events. The device is the ordering key, so "recovered" never overtakes "raised"."""
    rows = [{"id": str(report.id), "device_clock": report.at, **asdict(alarm)} for report, alarm in decided.items()]
    events = [Event(alarm, id=report.id, aggregate=("device", alarm.device)) for report, alarm in decided.items()]
    connection.execute(insert(alarms), rows)
    box.add_all(connection, events)


def _parse(body: bytes) -> Report | Rejection:
    try:
        return msgspec.json.decode(body, type=Report)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        return Rejection("unreadable report", f"{error}: {body[:200]!r}")


def _check_device(item: Report | Rejection, limits: dict[int, float]) -> Report | Rejection:
    if isinstance(item, Report) and item.device not in limits:
        return Rejection("report from an unknown device", f"add {item.device} to the table devices")
    return item


def _format_reply(item: Report | Rejection) -> str:
    if isinstance(item, Report):
        return "stored"
    return f"{item.reason}: {item.detail}"


def _lock_devices(connection: Connection, ids: set[int]) -> dict[int, float]:
    """Lock the devices and return their temperature limits. Another service instance blocks here for these devices."""
    query = select(devices).where(devices.c.id.in_(ids)).order_by(devices.c.id).with_for_update()
    return {row.id: row.max_temperature for row in connection.execute(query)}


def _new_reports(connection: Connection, reports: Sequence[Report]) -> list[Report]:
    """Return the reports that are not stored yet.

    Checking before the insert is safe only because the devices are locked. The unique key is the final safeguard.
    """
    by_id = {str(report.id): report for report in reports}
    known = set(connection.scalars(select(alarms.c.id).where(alarms.c.id.in_(by_id))))
    return [report for key, report in by_id.items() if key not in known]


def main() -> None:
    """Run until killed. A database error also ends the process, and its supervisor restarts it."""
    engine = settings.engine()
    box = Pillarbox(engine, broker=settings.kafka(), routes={AlarmChanged: settings.named("alarms")})
    mqtt = Mqtt(settings.named("reports/+"))

    while True:
        messages = mqtt.receive(BATCH)
        if not messages:
            continue

        bodies = [bytes(message.payload) for message in messages]
        with engine.begin() as connection:
            replies = store_reports(connection, box, bodies)

        for message, reply in zip(messages, replies, strict=True):
            gateway = message.topic.rpartition("/")[2]
            mqtt.send(settings.named(f"answers/{gateway}"), reply.encode(), correlation_of(message))


if __name__ == "__main__":
    main()
