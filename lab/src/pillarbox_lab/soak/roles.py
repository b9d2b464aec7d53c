"""The three programs of a soak: who writes, who relays, who consumes. Each runs as a process, and is killed."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from random import Random
from typing import Any, Final

from sqlalchemy import BigInteger, Column, Connection, Engine, MetaData, String, Table, insert, select, update
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.orm import Session

from pillarbox.consumer import Consumer, ConsumerSettings, FailurePolicy, Received
from pillarbox.db.engines import Timeouts, relay_engine, sqlite_engine
from pillarbox.errors import PillarboxError
from pillarbox.events.destination import Destination
from pillarbox.events.event import Event
from pillarbox.events.ids import EventIds
from pillarbox.events.types import event_type
from pillarbox.logs import get_logger
from pillarbox.outbox import Outbox
from pillarbox.relay import RelaySettings
from pillarbox.relay_factory import relay_for
from pillarbox.retry import RetryPolicy
from pillarbox_lab.alarms import lab_alarm, lab_notification
from pillarbox_lab.processes.child import LabConnection, Role, Task
from pillarbox_lab.sandboxes import BrokerSandbox
from pillarbox_lab.soak.schedule import LinkName, RoleName, SoakOptions

KEY_HEADER: Final = "soak-key"
NUMBER_HEADER: Final = "soak-number"
"""Which alarm of its device an event tells of, counted from 1 without gaps: what order is judged by."""

_log = get_logger("pillarbox_lab")

soak_device = Table(
    "soak_device",
    MetaData(),
    Column("name", String(40), primary_key=True),
    Column("number", BigInteger, nullable=False),  # of the device's last alarm; counts without gaps
)
"""The aggregates, which writers lock: one row for each key."""


@event_type("soak.alarm-raised", version=1)
@dataclass(frozen=True, slots=True)
class NumberedAlarm:
    """What the consumers are told."""

    device: str
    number: int


class Withdrawn(Exception):
    """The application changes its mind when all is written: everything is rolled back."""


def device_names(keys: int) -> list[str]:
    """The keys of all events."""
    return [f"d{number:04d}" for number in range(keys)]


def make_devices(engine: Engine, keys: int) -> None:
    """Create their table, with so many of them."""
    soak_device.create(engine)
    with engine.begin() as connection:
        connection.execute(soak_device.insert(), [{"name": name, "number": 0} for name in device_names(keys)])


def writer(task: Task, lab: LabConnection) -> None:
    """Write transactions of one to five events at a pace, until told to end: business rows and events together."""
    ended = threading.Event()
    lab.on_stop_request(ended.set)
    engine = engine_for(task["shop_url"])
    dice = Random(task["seed"])
    devices = device_names(task["keys"])
    add = adding(engine, Destination(*task["destination"]))
    # A driver's own error comes as it is where a new connection is being set up.
    drivers_own: type[Exception] = engine.dialect.import_dbapi().Error
    due = time.monotonic()
    while not ended.is_set():
        chosen = dice.sample(devices, k=min(len(devices), dice.randint(1, 5)))
        try:
            add(chosen, withdraw=dice.random() < task["withdrawn"])
        except Withdrawn:
            pass
        except (SQLAlchemyError, PillarboxError, drivers_own) as error:
            # Committed or not, the tables will tell. A real application tells its user that it does not know.
            _log.warning("a transaction failed: %s: %s", type(error).__name__, str(error)[:300])
            engine.dispose()
            ended.wait(0.2)
        due = max(due + len(chosen) / task["rate"], time.monotonic() - 1.0)  # catches up, but not for long
        ended.wait(max(0.0, due - time.monotonic()))


def adding(engine: Engine, to: Destination) -> Callable[..., None]:
    """The function that writes one transaction."""
    outbox, ids = Outbox(bind=engine), EventIds()

    def event(device: str, number: int) -> Event[NumberedAlarm]:
        headers = {KEY_HEADER: device, NUMBER_HEADER: str(number)}
        return Event(NumberedAlarm(device, number), aggregate=("device", device), headers=headers, id=ids.new())

    def add(devices: list[str], *, withdraw: bool = False) -> None:
        with Session(engine) as session, session.begin():
            numbers = _next_numbers(session.connection(), devices)
            events = [event(device, number) for device, number in numbers.items()]
            session.execute(insert(lab_alarm), [{"event_id": str(e.id), "device": e.payload.device} for e in events])
            outbox.add_all(session, events, to=to)
            if withdraw:
                session.flush()
                raise Withdrawn

    return add


def _next_numbers(connection: Connection, devices: Sequence[str]) -> dict[str, int]:
    """Lock these devices until the end of the transaction, and count each up by one.

    In the order of their names, so that two writers never wait for one another. The lock is what makes the order of a
    key's events well defined, as in any application: the next one can only be written when this one is committed.
    """
    name, number = soak_device.c.name, soak_device.c.number
    for device in sorted(devices):
        connection.execute(update(soak_device).where(name == device).values(number=number + 1))
    return {one: int(count) for one, count in connection.execute(select(name, number).where(name.in_(devices)))}


def engine_for(url: str) -> Engine:
    """An engine as an application has it: READ COMMITTED, with deadlines."""
    if url.startswith("sqlite"):
        return sqlite_engine(url)
    return relay_engine(url, pool_size=1, timeouts=Timeouts(statement=10))


def relay(task: Task, lab: LabConnection) -> None:
    """The product's relay, as an application embeds it.

    Short leases, so that a killed relay's work goes on within seconds; many attempts: the storm is no event's fault.
    """
    retry = RetryPolicy(base=0.5, cap=5.0, max_attempts=100)
    settings = RelaySettings(lease=3.0, broker_deadline=1.4, batch=200, retry=retry)
    working = relay_for(task["shop_url"], task["broker_url"], settings)
    lab.on_stop_request(working.stop)
    working.run()


def consumer(task: Task, lab: LabConnection) -> None:
    """The product's consumer with its inbox, as an application writes it."""
    name = task["consumer"]
    consuming = Consumer(
        name,
        database=task["consumers_url"],
        broker=task["broker_url"],
        sources=[task["source"]],
        # Handlers fail here only because their database is disturbed: such a fault must not end in a dead letter.
        failures=FailurePolicy(retry=RetryPolicy(cap=5.0, max_attempts=1000)),
        broker_options=task["options"],
        settings=ConsumerSettings(prefetch=50, shutdown_timeout=5.0),
    )

    @consuming.on(NumberedAlarm)
    def notify(event: Received[NumberedAlarm], connection: Connection) -> None:
        connection.execute(insert(lab_notification), [{"consumer": name, "event_id": event.id}])

    lab.on_stop_request(consuming.stop)
    consuming.run()


ROLES: Final[Mapping[str, Role]] = {"writer": writer, "relay": relay, "consumer": consumer}


def tasks(
    options: SoakOptions, broker: BrokerSandbox, urls: Mapping[LinkName, str], consumer: str
) -> Callable[[RoleName, int, int], Task]:
    """The function that says what a process is told, by role, index and number of starts before."""
    source = broker.source(consumer)
    common: dict[str, Any] = {
        "shop_url": urls["shop"],
        "consumers_url": urls["consumers"],
        "broker_url": urls["broker"],
        "destination": list(broker.destination),
        "consumer": consumer,
        "source": source,
        "keys": options.keys,
        "rate": options.rate / options.writers,
        "withdrawn": options.withdrawn,
    }

    def task_of(role: RoleName, index: int, starts: int) -> Task:
        own = {"seed": f"{options.seed} {role} {index} {starts}"}
        return common | own | {"options": broker.source_options(f"{consumer}-{index}")}

    return task_of
