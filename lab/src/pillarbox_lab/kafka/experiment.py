"""The definition and result of a Kafka experiment, with its JSON and terminal formats."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final, Literal

import msgspec
from rich.table import Table

from pillarbox_lab.model import Model
from pillarbox_lab.results import to_json

FILE_NAME: Final = "kafka.json"

Share = Literal["none", "all"]
"""How many of an experiment's events are expected to be duplicated, lost or acknowledged."""

Setting = str | int | bool | None


class SentEvent(Model, frozen=True):
    """The outcome of one event, as seen by the producer and as found in the topic.

    Attributes:
        event_id: The event's ID.
        acknowledged: Whether the client reported the event as delivered.
        offset: The offset that the client reported. With acks=0, it reports none.
        positions: The ``topic[partition]@offset`` of each record with this ID at the end of the experiment.
    """

    event_id: str
    acknowledged: bool
    offset: int | None
    positions: tuple[str, ...]


class ReplicaState(Model, frozen=True):
    """The partition's leader and in-sync replicas at one stage of an experiment. ``leader`` is -1 if there is none."""

    stage: str
    leader: int
    in_sync: tuple[int, ...]


class Experiment(Model, frozen=True):
    """An experiment's setup and expectations and, once it has run, its results.

    Attributes:
        id: The experiment's ID, such as ``K1``.
        title: A short description.
        fault: A description of the injected fault.
        explanation: Why the expected outcome occurs.
        expect_duplicated: How many events should be in the topic more than once.
        expect_lost: How many events should be acknowledged but missing from the topic.
        expect_acknowledged: How many events the client should report as delivered.
        settings: The settings of the producer and the topic.
        events: The outcome of each event. Empty until the experiment has run.
        replica_states: The leader and in-sync replicas at each stage.
        notes: Further observations.
        seconds: How long the experiment took.
        reason: Why the experiment was skipped, or None.
    """

    id: str
    title: str
    fault: str
    explanation: str
    expect_duplicated: Share = "none"
    expect_lost: Share = "none"
    expect_acknowledged: Share = "all"
    settings: Mapping[str, Setting] = {}
    events: tuple[SentEvent, ...] = ()
    replica_states: tuple[ReplicaState, ...] = ()
    notes: tuple[str, ...] = ()
    seconds: float = 0.0
    reason: str | None = None

    @property
    def ran(self) -> bool:
        """Whether the experiment was run rather than skipped."""
        return self.reason is None

    @property
    def acknowledged(self) -> int:
        """The number of events that the client reported as delivered."""
        return sum(event.acknowledged for event in self.events)

    @property
    def records(self) -> int:
        """The number of records in the topic for these events."""
        return sum(len(event.positions) for event in self.events)

    @property
    def duplicated(self) -> int:
        """The number of events that are in the topic more than once."""
        return sum(len(event.positions) > 1 for event in self.events)

    @property
    def lost(self) -> int:
        """The number of events that were acknowledged but are missing from the topic."""
        return sum(event.acknowledged and not event.positions for event in self.events)

    @property
    def counts(self) -> tuple[int, ...]:
        """The numbers of sent events, acknowledged events, records, duplicated events and lost events."""
        return len(self.events), self.acknowledged, self.records, self.duplicated, self.lost

    @property
    def as_expected(self) -> bool | None:
        """Whether the results match the expectations, or None if the experiment was skipped."""
        if not self.ran:
            return None

        expected_count = {"none": 0, "all": len(self.events)}
        actual = (self.acknowledged, self.duplicated, self.lost)
        return actual == (
            expected_count[self.expect_acknowledged],
            expected_count[self.expect_duplicated],
            expected_count[self.expect_lost],
        )

    @property
    def summary(self) -> str:
        """The results in one sentence."""
        if not self.ran:
            return f"Expected, not run: {self.reason}"
        return (
            f"{len(self.events)} sent, {self.acknowledged} acknowledged, {self.records} records: "
            f"{self.duplicated} duplicated, {self.lost} acknowledged but lost."
        )


def as_json(experiment: Experiment) -> dict[str, Any]:
    """Return an experiment and its computed counts as JSON data."""
    counts = {
        name: getattr(experiment, name) for name in ("acknowledged", "records", "duplicated", "lost", "as_expected")
    }
    data: dict[str, Any] = to_json(experiment)
    return data | counts | {"summary": experiment.summary}


def save_experiments(folder: Path, experiments: Sequence[Experiment]) -> Path:
    """Write ``kafka.json`` into ``folder``, creating the folder if necessary."""
    folder.mkdir(parents=True, exist_ok=True)
    path = folder / FILE_NAME
    path.write_text(json.dumps([as_json(experiment) for experiment in experiments], indent=1) + "\n", encoding="utf-8")
    return path


def load_experiments(folder: Path) -> tuple[Experiment, ...]:
    """Read ``kafka.json`` from ``folder``. Return an empty tuple if the file does not exist."""
    path = folder / FILE_NAME
    if not path.exists():
        return ()
    return msgspec.json.decode(path.read_bytes(), type=tuple[Experiment, ...])


def render_table(experiments: Sequence[Experiment]) -> Table:
    """Render a table with each experiment's counts and whether they were expected."""
    table = Table("", "experiment", "sent", "acknowledged", "records", "duplicated", "lost", "expected", box=None)
    for experiment in experiments:
        numbers = [f"{count:,}" if experiment.ran else "-" for count in experiment.counts]
        expected = {True: "yes", False: "NO", None: "not run"}[experiment.as_expected]
        table.add_row(experiment.id, f"{experiment.title}\n{_details(experiment)}", *numbers, expected)
    return table


def _details(experiment: Experiment) -> str:
    if not experiment.ran:
        return f"  expected: {experiment.explanation} Not run: {experiment.reason}"
    replica_states = "; ".join(f"{state.stage} {list(state.in_sync)}" for state in experiment.replica_states)
    return "\n".join(f"  {line}" for line in (experiment.explanation, f"in sync: {replica_states}", *experiment.notes))
