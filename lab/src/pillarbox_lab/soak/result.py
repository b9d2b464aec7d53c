"""The result of a soak test, which injects random faults under load and then verifies every event."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final, Literal

from pillarbox_lab.model import Facts, Model, Verdict
from pillarbox_lab.soak.queries import Sample
from pillarbox_lab.soak.schedule import CONSUMER_LEASE_SECONDS
from pillarbox_lab.soak.verification import Disruption, Finding, Verification

EntryKind = Literal["kill", "freeze", "link", "disturb", "unexpected exit", "skipped", "stage"]


class TimelineEntry(Model, frozen=True):
    """A fault or other occurrence during a soak test.

    Attributes:
        at: The Unix time.
        kind: `link` is a network fault, `disturb` is a run of a `--disturb` command, `skipped` is a fault that could
            not be injected, and `stage` is a step of the test itself. The other kinds happen to a process.
        target: The affected process, connection or command.
        detail: A description that depends on `kind`, such as the step in the code at which a process was killed or
            frozen (its fault point), the type of a network fault, or the exit status of a command.
        seconds: The duration, if it has one.
    """

    at: float
    kind: EntryKind
    target: str
    detail: str
    seconds: float | None = None

    @property
    def role(self) -> str:
        """The role of the target process, such as ``relay`` for ``relay-2``."""
        return self.target.partition("-")[0]


_MARGIN_SECONDS: Final = CONSUMER_LEASE_SECONDS
"""How long a process may need to record a handler's success, or to notice that it has lost its lease."""


def find_disruptions(timeline: Iterable[TimelineEntry]) -> Iterator[Disruption]:
    """Yield the periods in which a consumer process was killed or frozen, or may have been without its database."""
    for entry in timeline:
        start = entry.at - _MARGIN_SECONDS
        end = entry.at + (entry.seconds or 0.0) + _MARGIN_SECONDS
        if entry.kind in ("kill", "unexpected exit"):
            yield Disruption(entry.target, start, entry.at)
        elif entry.kind == "freeze":
            yield Disruption(entry.target, start, end)
        elif entry.kind == "link" and entry.target == "consumers":
            # TCP doubles the delay between retransmissions, so a connection can stay silent for twice as long.
            yield Disruption(None, start, end + (entry.seconds or 0.0) * (entry.detail == "drop_packets"))
        elif entry.kind == "disturb":  # A command is recorded when it ends.
            yield Disruption(None, start - (entry.seconds or 0.0), entry.at + _MARGIN_SECONDS)


class Evidence(Model, frozen=True):
    """A finding (a violated guarantee), with all database rows and broker messages of its event."""

    finding: Finding
    facts: Facts
    verdict: Verdict


class SoakResult(Model, frozen=True):
    """The setup, timeline and findings of a soak test.

    Attributes:
        command: The command line that started the test.
        started_at: The Unix time of the start.
        seconds: The duration of the whole test.
        options: The options, with passwords masked.
        versions: The versions of Python and the libraries.
        servers: The settings of the database and the broker.
        machine: The number of cores and the load average before and after the test.
        timeline: The faults and stages, in order.
        samples: The progress over time.
        verification: The counts and findings.
        drained: Whether all events were published and applied within `--drain` seconds after the faults ended.
        drain_seconds: How long the test waited for the remaining events after the faults ended.
        complete: False if fault injection was interrupted early.
        evidence: The details of the first findings.
        unavailable_links: The connections that could not be given network faults, each with the reason.
        starts: The number of process starts per role.
        suspects: The number of events that were dead-lettered on suspicion of crashing the relay, and then replayed.
    """

    command: str
    started_at: float
    seconds: float
    options: Mapping[str, Any]
    versions: Mapping[str, str]
    servers: Mapping[str, Any]
    machine: Mapping[str, Any]
    timeline: tuple[TimelineEntry, ...]
    samples: tuple[Sample, ...]
    verification: Verification
    drained: bool
    drain_seconds: float
    complete: bool = True
    evidence: tuple[Evidence, ...] = ()
    unavailable_links: Mapping[str, str] = {}
    starts: Mapping[str, int] = {}
    suspects: int = 0

    @property
    def passed(self) -> bool:
        """Whether all events were published and applied in time, and no guarantee was violated."""
        return self.verification.passed and self.drained

    @property
    def peak_backlog(self) -> int:
        """The largest backlog in any sample."""
        return max((sample.waiting for sample in self.samples), default=0)

    def count(self, kind: str) -> int:
        """Count the timeline entries of one kind."""
        return sum(entry.kind == kind for entry in self.timeline)

    @property
    def kills(self) -> int:
        return self.count("kill")

    @property
    def faults(self) -> Mapping[str, int]:
        """The number of faults by label, such as ``kill relay`` or ``link broker: cut``."""
        counts: Counter[str] = Counter()
        for entry in self.timeline:
            match entry.kind:
                case "kill" | "freeze":
                    counts[f"{entry.kind} {entry.role}"] += 1
                case "link":
                    counts[f"link {entry.target}: {entry.detail}"] += 1
                case "disturb":
                    counts[f"disturb {entry.target}: {entry.detail}"] += 1
                case "unexpected exit":
                    counts[f"{entry.role} exited unexpectedly: {entry.detail}"] += 1
                case "skipped":
                    counts[f"skipped {entry.detail}"] += 1
                case "stage":
                    continue

        return dict(sorted(counts.items()))

    @property
    def kills_by_point(self) -> Mapping[tuple[str, str], int]:
        """The number of kills by role and fault point. The point ``anywhere`` stands for an arbitrary moment."""
        counts = Counter((entry.role, entry.detail) for entry in self.timeline if entry.kind == "kill")
        return dict(sorted(counts.items()))
