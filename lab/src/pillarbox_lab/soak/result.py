"""What a soak found, whole: for the report, and as JSON."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any, Literal

from pillarbox_lab.model import Facts, Model, Verdict
from pillarbox_lab.soak.balance import Balance, Finding
from pillarbox_lab.soak.reading import Sample

HappenedKind = Literal["kill", "freeze", "link", "disturb", "ended by itself", "missed", "stage"]


class Happened(Model, frozen=True):
    """``at`` in seconds since 1970, ``who`` a process, link or command, ``what`` the fault point, fault or outcome.

    ``seconds`` is how long it lasted, where it lasts.
    """

    at: float
    kind: HappenedKind
    who: str
    what: str
    seconds: float | None = None

    @property
    def role(self) -> str:
        """The role of a process: ``relay`` of ``relay-2``."""
        return self.who.partition("-")[0]


class Evidence(Model, frozen=True):
    """A finding with the chain of what every server holds of its event."""

    finding: Finding
    facts: Facts
    verdict: Verdict


class SoakResult(Model, frozen=True):
    """Times in seconds, moments in seconds since 1970.

    ``drained`` False: not everything was sent and applied within the bound. ``drain_seconds`` is from the end of the
    faults until it was. ``complete`` False: the storm was ended before its time. ``machine`` is the load average at the
    beginning and the end, and the number of cores: figures mean little without it. ``suspects`` were set aside by the
    relays because several relays died while they sent just these, and were replayed after the storm.
    """

    command: str
    began: float
    seconds: float
    options: Mapping[str, Any]
    versions: Mapping[str, str]
    servers: Mapping[str, Any]
    machine: Mapping[str, Any]
    happened: tuple[Happened, ...]
    samples: tuple[Sample, ...]
    balance: Balance
    drained: bool
    drain_seconds: float
    complete: bool = True
    evidence: tuple[Evidence, ...] = ()
    links_absent: Mapping[str, str] = {}
    starts: Mapping[str, int] = {}
    suspects: int = 0

    @property
    def passed(self) -> bool:
        """Everything was accounted for, and nothing was wrong."""
        return self.balance.balanced and self.drained

    @property
    def peak_backlog(self) -> int:
        """The most events that waited in the outbox at one look."""
        return max((one.waiting for one in self.samples), default=0)

    def count(self, kind: str) -> int:
        """How many things of a kind happened."""
        return sum(one.kind == kind for one in self.happened)

    @property
    def kills(self) -> int:
        """How many processes were killed."""
        return self.count("kill")

    @property
    def faults(self) -> Mapping[str, int]:
        """Everything that was done, by what it was: ``kill relay``, ``freeze consumer``, ``link broker: cut`` …"""
        found: Counter[str] = Counter()
        for one in self.happened:
            match one.kind:
                case "kill" | "freeze":
                    found[f"{one.kind} {one.role}"] += 1
                case "link":
                    found[f"link {one.who}: {one.what}"] += 1
                case "disturb":
                    found[f"disturb {one.who}: {one.what}"] += 1
                case "ended by itself":
                    found[f"{one.role} ended by itself: {one.what}"] += 1
                case "missed":
                    found[f"missed: {one.what}"] += 1
                case "stage":
                    continue
        return dict(sorted(found.items()))

    @property
    def kills_by_point(self) -> Mapping[tuple[str, str], int]:
        """How often each role was killed at each point (``anywhere``: wherever it was), in their order."""
        found = Counter((one.role, one.what) for one in self.happened if one.kind == "kill")
        return dict(sorted(found.items()))
