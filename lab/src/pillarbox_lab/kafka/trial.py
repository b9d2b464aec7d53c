"""What an experiment with Kafka alone is, and what came out of it: as values, as ``kafka.json``, and as a table."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final, Literal

import msgspec
from rich.table import Table

from pillarbox_lab.model import Model
from pillarbox_lab.results import to_json

FILE: Final = "kafka.json"

Share = Literal["none", "all"]
"""Of how many events: of none or of all of them."""

Setting = str | int | bool | None


class SentEvent(Model, frozen=True):
    """One event: which offset its producer was told, and where it is in the topic.

    ``acknowledged``: the client called it delivered. ``told`` is the offset that it named (None with acks=0, which
    knows none). ``places`` are ``topic[partition]@offset`` of all records that bear its id, read after all was over.
    """

    event_id: str
    acknowledged: bool
    told: int | None
    places: tuple[str, ...]


class Sync(Model, frozen=True):
    """The in-sync replicas of the topic's partition at one moment, as the cluster said. ``leader`` -1: nobody leads."""

    moment: str
    leader: int
    in_sync: tuple[int, ...]


class Trial(Model, frozen=True):
    """One experiment: what was set, what was done, what was expected, and what was found.

    Expected of the events, none or all: that the client calls them delivered (``expect_acknowledged``), that the topic
    has them twice (``expect_doubled``), that they are gone although they were acknowledged (``expect_gone``).
    ``reason`` is set when it was not run ("expected, not run"); then nothing was found.
    """

    id: str
    title: str
    fault: str
    why: str
    expect_doubled: Share = "none"
    expect_gone: Share = "none"
    expect_acknowledged: Share = "all"
    settings: Mapping[str, Setting] = {}
    events: tuple[SentEvent, ...] = ()
    sync: tuple[Sync, ...] = ()
    notes: tuple[str, ...] = ()
    seconds: float = 0.0
    reason: str | None = None

    @property
    def ran(self) -> bool:
        """True when there is something to judge."""
        return self.reason is None

    @property
    def acknowledged(self) -> int:
        """How many events the client called delivered."""
        return sum(one.acknowledged for one in self.events)

    @property
    def records(self) -> int:
        """How many records of these events the topic holds."""
        return sum(len(one.places) for one in self.events)

    @property
    def doubled(self) -> int:
        """How many events the topic holds more than once."""
        return sum(len(one.places) > 1 for one in self.events)

    @property
    def gone(self) -> int:
        """How many events were acknowledged and are in no record."""
        return sum(one.acknowledged and not one.places for one in self.events)

    @property
    def counts(self) -> tuple[int, ...]:
        """Events sent, acknowledged, records, doubled, gone."""
        return len(self.events), self.acknowledged, self.records, self.doubled, self.gone

    @property
    def as_expected(self) -> bool | None:
        """Whether it came out as expected; None when it was not run. A surprise is shown, not hidden."""
        if not self.ran:
            return None
        whole = {"none": 0, "all": len(self.events)}
        found = (self.acknowledged, self.doubled, self.gone)
        return found == (whole[self.expect_acknowledged], whole[self.expect_doubled], whole[self.expect_gone])

    @property
    def sentence(self) -> str:
        """What came out, in one sentence."""
        if not self.ran:
            return f"Expected, not run: {self.reason}"
        return (
            f"{len(self.events)} sent, {self.acknowledged} acknowledged, {self.records} records: "
            f"{self.doubled} doubled, {self.gone} acknowledged and gone."
        )


def as_json(trial: Trial) -> dict[str, Any]:
    """Everything about one trial, its counts and its judgement included."""
    counts = {name: getattr(trial, name) for name in ("acknowledged", "records", "doubled", "gone", "as_expected")}
    data: dict[str, Any] = to_json(trial)
    return data | counts | {"sentence": trial.sentence}


def save_trials(folder: Path, trials: Sequence[Trial]) -> Path:
    """Write ``kafka.json`` into ``folder``, which is made."""
    folder.mkdir(parents=True, exist_ok=True)
    path = folder / FILE
    path.write_text(json.dumps([as_json(one) for one in trials], indent=1) + "\n", encoding="utf-8")
    return path


def load_trials(folder: Path) -> tuple[Trial, ...]:
    """What :func:`save_trials` wrote; empty when the folder has none."""
    path = folder / FILE
    if not path.exists():
        return ()
    return msgspec.json.decode(path.read_bytes(), type=tuple[Trial, ...])


def table(trials: Sequence[Trial]) -> Table:
    """One line each: what was done, what came out, and whether that was expected."""
    shown = Table("", "experiment", "sent", "acknowledged", "records", "doubled", "gone", "expected", box=None)
    for one in trials:
        numbers = [f"{count:,}" if one.ran else "-" for count in one.counts]
        expected = {True: "yes", False: "NO", None: "not run"}[one.as_expected]
        shown.add_row(one.id, f"{one.title}\n{_below(one)}", *numbers, expected)
    return shown


def _below(one: Trial) -> str:
    if not one.ran:
        return f"  expected: {one.why} Not run: {one.reason}"
    sync = "; ".join(f"{at.moment} {list(at.in_sync)}" for at in one.sync)
    return "\n".join(f"  {line}" for line in (one.why, f"in sync: {sync}", *one.notes))
