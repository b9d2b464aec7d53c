"""Simulate all devices in one process, behind two MQTT gateways.

A device writes a report to flash memory before sending it, and resends it until it gets a reply. Only then does it send
its next report, so its reports reach the database in order even if the network loses or reorders messages.
"""

import itertools
import random
import sqlite3
import time
from collections import deque
from dataclasses import dataclass
from uuid import uuid4

from .. import settings
from ..mqtt import Mqtt, correlation_of
from . import simulation
from .device import Device

TICK_SECONDS = 0.02
MAX_RETRY_SECONDS = 8.0


@dataclass(slots=True)
class PendingReport:
    """A report that has no reply yet. ``due`` is the time of its next send."""

    id: str
    body: bytes
    due: float = 0.0
    retry_delay: float = 2.0


class Fleet:
    """All devices. After a crash, they resume from the state in flash memory."""

    def __init__(self, flash: sqlite3.Connection) -> None:
        self._flash = flash
        self._gateways = [Mqtt(settings.named(f"answers/{number}")) for number in range(2)]

        (size,) = flash.execute("SELECT devices FROM controls").fetchone()
        self._devices = [Device(number) for number in range(size + 1)]  # The last device is not registered.
        self._faulty = [device for device in self._devices[:-1] if device.profile != "normal"] + self._devices[-1:]
        self._rotation = itertools.cycle(self._devices)

        latest = flash.execute("SELECT device, hot, max(number) FROM reports GROUP BY device")
        self._hot_until = {device: time.time() + random.uniform(0, 5) for device, hot, _ in latest if hot}

        self._queues: dict[int, deque[PendingReport]] = {}
        for row in flash.execute("SELECT * FROM reports WHERE answer IS NULL ORDER BY number"):
            self._queues.setdefault(row["device"], deque()).append(PendingReport(row["id"], row["body"]))

        self._readings = self._repeats = 0

    def tick(self, seconds: float) -> None:
        """Advance the simulation by ``seconds``."""
        (controls,) = self._flash.execute("SELECT * FROM controls")
        with self._flash:
            self._receive_replies()
            if not controls["quiet"]:
                self._heat_and_cool(_round_randomly(controls["alarms"] * seconds), controls["storm"])
            self._save_counters(controls["quiet"])

        self._send_reports(controls["twice"])
        if not controls["quiet"]:
            self._send_readings(_round_randomly(controls["readings"] * seconds), controls["route"], controls["twice"])

    def _receive_replies(self) -> None:
        for gateway in self._gateways:
            for message in gateway.receive(5_000, wait=0):
                self._record_reply(answer=message.payload.decode(), report_id=correlation_of(message).decode())

    def _record_reply(self, answer: str, report_id: str) -> None:
        sql = "UPDATE reports SET answer = ? WHERE id = ? AND answer IS NULL RETURNING device"
        for (device,) in self._flash.execute(sql, (answer, report_id)):
            self._queues[device].popleft()
            if not self._queues[device]:
                del self._queues[device]

    def _heat_and_cool(self, alarms: int, storm: bool) -> None:
        now = time.time()
        cooled = [number for number, until in self._hot_until.items() if until <= now]
        for number in cooled:
            del self._hot_until[number]
            self._report(self._devices[number], now, hot=False)

        if storm:
            self._flash.execute("UPDATE controls SET storm = 0")

        overheating = self._devices if storm else (self._choose_device() for _ in range(alarms))
        for device in overheating:
            if device.number not in self._hot_until:
                hot_seconds = 20 if storm else random.uniform(2, 10)
                self._hot_until[device.number] = now + hot_seconds
                self._report(device, now, hot=True)

    def _choose_device(self) -> Device:
        candidates = self._faulty if random.random() < 0.3 else self._devices
        return random.choice(candidates)

    def _report(self, device: Device, now: float, *, hot: bool) -> None:
        key = uuid4()
        report = PendingReport(str(key), device.report(key, now, hot))
        sql = "INSERT INTO reports (id, device, hot, body, at) VALUES (?, ?, ?, ?, ?)"
        self._flash.execute(sql, (report.id, device.number, hot, report.body, now))
        self._queues.setdefault(device.number, deque()).append(report)

    def _send_reports(self, twice: bool) -> None:
        now = time.monotonic()
        for number, (report, *_) in self._queues.items():
            if report.due > now:
                continue

            device = self._devices[number]
            for gateway in _choose_gateways(number, twice):
                topic = settings.named(f"reports/{gateway}")
                if device.profile == "broken":
                    self._gateways[gateway].send(topic, device.corrupt_message())
                self._gateways[gateway].send(topic, report.body, report.id.encode())

            if report.due:  # The report has been sent before.
                self._repeats += 1
            if twice:
                self._repeats += 1

            report.due = time.monotonic() + report.retry_delay
            report.retry_delay = min(2 * report.retry_delay, MAX_RETRY_SECONDS)

    def _send_readings(self, count: int, route: str, twice: bool) -> None:
        topic = settings.named(route)
        for device in itertools.islice(self._rotation, count):
            body = device.reading(time.time(), device.number in self._hot_until)
            for gateway in _choose_gateways(device.number, twice):
                self._gateways[gateway].send(topic, body)
        self._readings += count

    def _save_counters(self, quiet: bool) -> None:
        sql = "UPDATE counters SET readings = readings + ?, repeats = repeats + ?, quiet = ?"
        self._flash.execute(sql, (self._readings, self._repeats, quiet))
        self._readings = self._repeats = 0


def _choose_gateways(device: int, twice: bool) -> tuple[int, ...]:
    return (0, 1) if twice else (device % 2,)


def _round_randomly(mean: float) -> int:
    return int(mean + random.random())


def main() -> None:
    """Run until killed. If the simulation cannot keep up, it sends less instead of falling behind."""
    fleet = Fleet(simulation.connect())
    last = time.monotonic()
    while True:
        time.sleep(TICK_SECONDS)
        now = time.monotonic()
        fleet.tick(min(now - last, 0.25))
        last = now


if __name__ == "__main__":
    main()
