"""The lab's data model: faults, plans, the facts read from the servers, verdicts and results.

A *window* is a gap between two steps in which a fault can leave two systems inconsistent. A *strategy* is a technique
for sending or consuming events. A *cell* tests one strategy in one window: it passes events through real processes,
injects a fault in the window for each event, and then compares what the servers have stored.

The *matrix* is the table of all cells, with a row per window and a column per strategy. A cell's *plan* names its fault
and the expected outcomes. A *fault point*, or *point*, is a named step in a program, such as `relay.after-confirm`, at
which the lab can pause the process and inject a fault. `points` describes all of them.

The *business row* is the application's own data, which it stores together with an event. A *record* is a message that
the broker has stored. An *effect* is the work that a consumer does for an event, usually inserting a row. An event's
*facts* are its business row, records and effects, and its *verdict* says whether they are consistent.

All timestamps are Unix times in seconds.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum
from typing import Any, Final, Literal, NewType

from msgspec import Struct

from pillarbox.support.text.i18n import gettext

EventId = NewType("EventId", str)


class Model(Struct, frozen=True, tag=True, tag_field="is"):
    """The base class of immutable data that is stored as JSON. The `"is"` field contains the class name."""


class Actor(StrEnum):
    """A process or server that takes part in a cell. Timelines show the actors in this order."""

    APPLICATION = "application"
    DATABASE = "database"
    RELAY = "relay"
    BROKER = "broker"
    CONSUMER = "consumer"


ACTOR_NAMES: Final[Mapping[Actor, str]] = {
    Actor.APPLICATION: gettext("application"),
    Actor.DATABASE: gettext("database"),
    Actor.RELAY: gettext("relay"),
    Actor.BROKER: gettext("broker"),
    Actor.CONSUMER: gettext("consumer"),
}


# Windows, faults and plans ------------------------------------------------------------------------------------------


class Window(Model, frozen=True):
    """A gap between two steps in which a fault can leave two systems inconsistent.

    Attributes:
        id: A short, stable identifier, such as `W1`.
        name: A name of a few words.
        boundary: A sentence that names the step before the fault and the step after it.
        side: Whether the window occurs while sending or while consuming.
    """

    id: str
    name: str
    boundary: str
    side: Literal["sending", "consuming"] = "sending"


class Kill(Model, frozen=True):
    """Send SIGKILL to the process that reaches `point`. The process that replaces it is not killed."""

    point: str


class Fail(Model, frozen=True):
    """Raise an exception in the process that reaches `point`."""

    point: str


class Freeze(Model, frozen=True):
    """Send SIGSTOP to the process at `point`, and SIGCONT once another process has taken over its work."""

    point: str


class LoseResponse(Model, frozen=True):
    """Drop the responses of `server` from `point` on, and later cut the connection. Requests still arrive."""

    point: str
    server: Literal["database", "broker"]


class CommitFails(Model, frozen=True):
    """Make the broker's commit fail. The fault is injected at `point`, after the database has committed."""

    point: str


Fault = Kill | Fail | Freeze | LoseResponse | CommitFails


class FaultResult(StrEnum):
    """The result of a fault for one event. An event can have several outcomes, but NOTHING excludes all others."""

    GHOST = "ghost"  # the message was published, but the business row does not exist
    LOSS = "loss"  # the business row exists, but the message will never be published
    DUPLICATE = "duplicate"  # the message was published more than once
    APPLIED_TWICE = "applied_twice"  # a consumer applied the event more than once
    NOT_APPLIED = "not_applied"  # the message was published, but a consumer will never apply it
    NOTHING = "nothing"  # none of the above: the database, the broker and the consumers agree


class Planned(Model, frozen=True):
    """The plan of a cell that runs.

    Attributes:
        fault: The fault to inject.
        expected: The outcomes that must occur.
        why: A short explanation of the expected outcomes.
        possible: Further outcomes that can occur depending on timing, usually a duplicate.
    """

    fault: Fault
    expected: frozenset[FaultResult]
    why: str
    possible: frozenset[FaultResult] = frozenset()


class Impossible(Model, frozen=True):
    """The plan of a cell whose window cannot occur with its strategy. `why` explains this."""

    why: str


class NotRun(Model, frozen=True):
    """The plan of a cell that cannot run on these servers. `reason` names the missing requirement.

    `expected` and `why` have the same meaning as in `Planned`.
    """

    expected: frozenset[FaultResult]
    why: str
    reason: str


Plan = Planned | Impossible | NotRun


# Observations -------------------------------------------------------------------------------------------------------


class NotVisible(Model, frozen=True):
    """A placeholder for information that could not be read. The lab never guesses such a value."""

    why: str


class Row(Model, frozen=True):
    """A database row, with its values as text. `at` is the row's timestamp by the database's clock, if it has one."""

    table: str
    columns: Mapping[str, str | None]
    at: float | None = None


class Record(Model, frozen=True):
    """A message in the broker.

    `position` has a form such as `topic[partition]@offset` or `queue#position`. `at` is the broker's timestamp.
    """

    event_id: EventId
    position: str
    headers: Mapping[str, str]
    at: float | None = None


class Facts(Model, frozen=True):
    """Everything that the servers store about one event, read after all processes have finished their work.

    Attributes:
        event_id: The event's ID.
        business: The business row, if it was committed.
        records: The event's messages in the broker.
        outbox: The event's row in the outbox, including its status.
        history: The rows that record the event's successful publishes (receipts), failures and replays.
        inbox_records: The inbox records, by consumer name.
        effects: The rows that the handlers wrote, by consumer name. Each committed handler call writes one row.
    """

    event_id: EventId
    business: Row | None
    records: tuple[Record, ...] | NotVisible
    outbox: Row | NotVisible | None = None
    history: tuple[Row, ...] = ()
    inbox_records: Mapping[str, tuple[Row, ...]] = {}
    effects: Mapping[str, tuple[Row, ...]] = {}


class Verdict(Model, frozen=True):
    """The classification of one event.

    Attributes:
        event_id: The event's ID.
        database: Whether the business row exists.
        broker: Whether the broker has the message, or None if the broker could not be read.
        outcomes: The event's outcomes.
        applied: The number of times that each consumer applied the event.
        sentence: The verdict as a readable sentence.
    """

    event_id: EventId
    database: bool
    broker: bool | None
    outcomes: frozenset[FaultResult]
    applied: Mapping[str, int] = {}
    sentence: str = ""


class TimelineEntry(Model, frozen=True):
    """A step, an injected fault or a process exit in a cell's timeline.

    `at` uses the lab's clock. `source` records whether the lab observed the step itself or read a server's timestamp.
    The `kind` of a process exit is `end`.
    """

    at: float
    actor: Actor
    description: str
    event_id: EventId | None = None
    source: Literal["lab", "database", "broker"] = "lab"
    kind: Literal["step", "fault", "end"] = "step"


class Exit(Model, frozen=True):
    """The exit of a child process. `cause` is text such as `signal 9`, `status 0` or `exception RuntimeError`."""

    role: str
    pid: int
    cause: str
    at: float


# Results ------------------------------------------------------------------------------------------------------------


class CellKey(Model, frozen=True):
    """The IDs of a cell's window and strategy."""

    window: str
    strategy: str

    def __str__(self) -> str:
        return f"{self.window}-{self.strategy}"


class CellResult(Model, frozen=True):
    """The result of one cell.

    Attributes:
        key: The cell's window and strategy.
        plan: The fault and the expected outcomes, or the reason why the cell did not run.
        facts: The facts of each event, in the order in which the events were created.
        verdicts: The verdict on each event, in the same order.
        timeline: The steps and faults of all events, in chronological order.
        exits: The exits of the cell's processes.
        settings: The settings that affect the result, such as `acks` and the isolation level. The values are text,
            numbers, booleans, lists or `NotVisible`.
        before: The state of the broker before the cell ran: replicas, queues and the consumers' committed offsets.
        after: The same state afterward.
        command: The command that runs this cell again.
        seconds: The cell's duration.
        error: The reason why the cell could not finish. A cell with an error has no verdicts.
    """

    key: CellKey
    plan: Plan
    facts: tuple[Facts, ...] = ()
    verdicts: tuple[Verdict, ...] = ()
    timeline: tuple[TimelineEntry, ...] = ()
    exits: tuple[Exit, ...] = ()
    settings: Mapping[str, Any] = {}
    before: Mapping[str, Any] = {}
    after: Mapping[str, Any] = {}
    command: str = ""
    seconds: float = 0.0
    error: str | None = None

    @property
    def ran(self) -> bool:
        """Whether the cell ran to completion."""
        return isinstance(self.plan, Planned) and self.error is None

    def count(self, outcome: FaultResult) -> int:
        """Count the events that had this outcome."""
        return sum(outcome in verdict.outcomes for verdict in self.verdicts)

    @property
    def surprises(self) -> frozenset[FaultResult]:
        """The outcomes that were observed but not expected, or expected but not observed."""
        if not isinstance(self.plan, Planned) or not self.ran:
            return frozenset()

        observed = frozenset(outcome for verdict in self.verdicts for outcome in verdict.outcomes) - {
            FaultResult.NOTHING
        }
        expected = self.plan.expected - {FaultResult.NOTHING}
        unexpected = observed - expected - self.plan.possible
        missing = expected - observed
        return unexpected | missing


class RunFacts(Model, frozen=True):
    """The options, software versions and server settings that all cells of a run share. Unrelated to `Facts`.

    `rounds` is the number of events per cell. `clock_offsets` contains each server's clock minus the lab's clock, in
    seconds.
    """

    started: float
    seed: int
    rounds: int
    versions: Mapping[str, str]
    servers: Mapping[str, Any]
    clock_offsets: Mapping[str, float | NotVisible] = {}
    command: str = ""


class Run(Model, frozen=True):
    """A run of the lab. If it was interrupted, `complete` is False and `cells` contains only the finished cells."""

    facts: RunFacts
    cells: tuple[CellResult, ...]
    complete: bool = True
