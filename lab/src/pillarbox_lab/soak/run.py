"""A soak from its beginning to its end: sandboxes, processes, storm, calm, balance."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Final

from pillarbox.cdc.switching import use_log
from pillarbox.db.engines import relay_engine
from pillarbox.errors import LabError
from pillarbox.masking import mask_whole_url
from pillarbox_lab.model import EventId, Model, Record
from pillarbox_lab.processes import Launcher, modules_for
from pillarbox_lab.sandboxes import (
    BrokerSandbox,
    DatabaseSandbox,
    broker_sandbox,
    check_name_conflicts,
    database_sandbox,
    remove_leftovers,
)
from pillarbox_lab.sandboxes.claims import temporary_folder
from pillarbox_lab.soak.balance import Finding, balance
from pillarbox_lab.soak.drain import close, drain
from pillarbox_lab.soak.members import Members
from pillarbox_lab.soak.reading import Gauge, read_rows
from pillarbox_lab.soak.result import Evidence, Happened, SoakResult
from pillarbox_lab.soak.roles import make_devices, tasks
from pillarbox_lab.soak.schedule import SoakOptions, schedule
from pillarbox_lab.soak.storm import Commands, Links, Storm, linked
from pillarbox_lab.verdict import judge
from pillarbox_lab.versions import versions

SHOWN_FINDINGS: Final = 10
BEGIN_DEADLINE: Final = 60.0  # seconds until the first event has gone all the way


class SoakProgress(Model, frozen=True):
    """What is to be seen while it runs: ``stage`` is storm, drain, closing or balance."""

    stage: str
    seconds: float = 0.0
    of: float = 0.0
    kills: int = 0
    waiting: int = 0
    written: int = 0
    applied: int = 0


Show = Callable[[SoakProgress], None]


@dataclass(slots=True)
class _Soak:
    """What comes of a soak while it runs."""

    options: SoakOptions
    database: DatabaseSandbox
    broker: BrokerSandbox
    folder: Path
    show: Show
    happened: list[Happened] = field(default_factory=list)
    complete: bool = True
    drained: bool = False
    drain_seconds: float = 0.0
    suspects: int = 0

    def tell(self, happened: Happened) -> None:
        self.happened.append(happened)

    def note(self, what: str) -> None:
        self.tell(Happened(time.time(), "stage", "soak", what))

    def showing(self, stage: str, of: float, gauge: Gauge) -> Callable[[float], None]:
        """A function that shows this stage after so many seconds."""

        def show(seconds: float) -> None:
            last = gauge.samples[-1] if gauge.samples else None
            kills = sum(one.kind == "kill" for one in self.happened)
            found = (last.waiting, last.written, last.applied) if last else ()
            self.show(SoakProgress(stage, seconds, of, kills, *found))

        return show


def run_soak(options: SoakOptions, show: Show = lambda _: None, *, command: str = "") -> SoakResult:
    """Run it, and return what was found. What was made on the servers is removed at the end, also after an error.

    One KeyboardInterrupt ends the storm early and goes on to the balance. Raises InvalidUrlError, AccessDeniedError,
    DatabaseUnavailableError, BrokerUnavailableError or LabError when it cannot begin, or not come to its end.
    """
    if not hasattr(os, "fork"):
        raise LabError("The soak kills and freezes processes with POSIX signals, which this system does not have.")
    began, load = time.time(), os.getloadavg()
    check_name_conflicts(options.database, options.broker)
    remove_leftovers(options.database, options.broker)
    with (
        _folder(options) as folder,
        database_sandbox(options.database, "soak") as database,
        broker_sandbox(options.broker, "soak") as broker,
    ):
        soak = _Soak(options, database, broker, folder, show)
        consumer = f"{broker.destination.name}.notifier"
        shop = relay_engine(database.shop_url, pool_size=2)
        make_devices(shop, options.keys)
        if options.source == "log":
            use_log(shop)
        shop.dispose()
        servers = {"database": dict(database.settings()), "broker": dict(broker.settings()) | dict(broker.state())}
        with (
            linked(database, broker, soak.tell, kafka_via=options.kafka_via) as links,
            Gauge(database.shop_url, database.consumers_url) as gauge,
            Launcher("pillarbox_lab.soak.roles", modules_for(options.database, options.broker)) as launcher,
        ):
            task_of = tasks(options, broker, links.urls, consumer)
            members = Members(launcher, options.members, task_of, folder, soak.tell, seed=options.seed)
            _run(soak, members, links, gauge)
        show(SoakProgress("balance"))
        records = broker.records()
        found = balance(read_rows(database.shop_url, database.consumers_url, consumer, records))
        return SoakResult(
            command=command,
            began=began,
            seconds=time.time() - began,
            options=_plain(options),
            versions=versions(),
            servers=servers,
            machine={"cores": os.cpu_count(), "load_before": load, "load_after": os.getloadavg()},
            happened=tuple(soak.happened),
            samples=tuple(gauge.samples),
            balance=found,
            drained=soak.drained,
            drain_seconds=soak.drain_seconds,
            complete=soak.complete,
            evidence=_evidence(database, found.findings[:SHOWN_FINDINGS], records, consumer),
            links_absent=links.absent,
            starts={role: sum(one.starts for one in members.all if one.role == role) for role in options.members},
            suspects=soak.suspects,
        )


def _run(soak: _Soak, members: Members, links: Links, gauge: Gauge) -> None:
    options, shop_url = soak.options, soak.database.shop_url
    with Commands(
        options.disturb, soak.folder / "disturb.log", soak.tell, deadline=options.disturb_deadline
    ) as commands:
        storm = Storm(members, links, commands, soak.tell, soak.showing("storm", options.seconds, gauge))
        _wait_for_work(members, gauge)
        soak.note("the storm begins")
        try:
            storm.rage(schedule(options), options.seconds)
        except KeyboardInterrupt:
            soak.complete = False
        soak.note("the faults end")
        storm.calm()
    # A last kill of everybody: what comes after is a start after a power cut, without any fault.
    members.end(kill=True)
    soak.note("everything was killed and is started again, without the writers")
    members.begin(("relay", "consumer"))
    soak.drained, soak.drain_seconds, soak.suspects = drain(
        gauge, members, shop_url, options.drain, soak.showing("drain", options.drain, gauge)
    )
    if soak.suspects:
        soak.note(f"{soak.suspects} events had been set aside as suspects of a crash loop, and were replayed")
    soak.note("drained" if soak.drained else "not drained within the bound")
    if soak.drained:
        show = soak.showing("closing", options.drain, gauge)
        to = soak.broker.destination
        soak.drained = close(gauge, members, shop_url, options.keys, to, options.drain, show)
    members.end()


def _wait_for_work(members: Members, gauge: Gauge) -> None:
    """Until the first event is applied: before that, a kill would hit nobody at work."""
    deadline = time.monotonic() + BEGIN_DEADLINE
    while not (gauge.samples and gauge.samples[-1].applied):
        members.tend(0.05)
        if time.monotonic() > deadline:
            raise LabError(
                f"Nothing was written, sent and applied within {BEGIN_DEADLINE:g} s, without any fault.",
                fix="Run it with --out and read the processes' logs there.",
            )


def _evidence(
    database: DatabaseSandbox, findings: Sequence[Finding], records: Sequence[Record], consumer: str
) -> tuple[Evidence, ...]:
    ids = dict.fromkeys(EventId(one.event_id) for one in findings)
    theirs = [one for one in records if one.event_id in ids]
    facts = {str(one.event_id): one for one in database.facts([*ids], theirs)} if findings else {}
    return tuple(Evidence(one, facts[one.event_id], judge(facts[one.event_id], [consumer])) for one in findings)


def _plain(options: SoakOptions) -> dict[str, Any]:
    """Options as the report shows them: without passwords."""
    found = asdict(options)
    for name in ("database", "broker"):
        if found[name] is not None:
            found[name] = mask_whole_url(found[name])
    found["out"] = None if options.out is None else str(options.out)
    return found


@contextmanager
def _folder(options: SoakOptions) -> Iterator[Path]:
    """Where the processes' logs go: kept below ``out``, else gone at the end."""
    if options.out is None:
        with temporary_folder("soak") as folder:
            yield folder
        return
    folder = options.out / "logs"
    folder.mkdir(parents=True, exist_ok=True)
    yield folder
