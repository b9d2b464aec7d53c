"""The states of events as users see them. The commands, the dashboard and the metrics all use these words and counts.

The relay and each consumer have the same states. "Waiting" is not a state, but the sum of pending, retrying and held.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

from pillarbox.support.text.i18n import gettext

STATE_NAMES: Final = {
    "ORPHAN": gettext("orphan"),
    "DEAD": gettext("dead letter"),
    "RETRY": gettext("retrying"),
    "HELD": gettext("held"),
    "DISCARDED": gettext("discarded"),
    "PENDING": gettext("pending"),
    "SCHEDULED": gettext("scheduled"),
    "CANCELED": gettext("canceled"),
    "ERASED": gettext("erased"),
    "UNCHECKED": gettext("sent, consumers not checked"),
    "SENT": gettext("sent"),
    "HANDLED": gettext("handled"),
}
"""The word for each code that the tables and the JSON output use. The states that need attention most come first."""


class EventState(NamedTuple):
    """An event's state in one consumer, or in the relay if `consumer` is None."""

    code: str
    consumer: str | None = None

    @property
    def label(self) -> str:
        if self.code == "HANDLED":
            return gettext("handled by {consumer}", consumer=self.consumer)

        name = STATE_NAMES.get(self.code, self.code)
        if self.consumer is not None:
            return gettext("{state} in {consumer}", state=name, consumer=self.consumer)

        is_ambiguous = self.code in ("DEAD", "RETRY", "HELD", "DISCARDED")
        return gettext("{state} in the relay", state=name) if is_ambiguous else name


class StateCounts(NamedTuple):
    """The unfinished events of the relay, of a consumer, or of all of them. A count is None if it is not visible.

    `oldest_age` is the number of seconds for which the oldest waiting event has waited, if there is one.
    """

    pending: int | None = None
    retrying: int | None = None
    held: int | None = None
    dead_letters: int | None = None
    oldest_age: float | None = None

    @property
    def by_state(self) -> dict[str, int | None]:
        return {name: count for name, count in self._asdict().items() if name != "oldest_age"}

    @property
    def waiting(self) -> int | None:
        counts = self.pending, self.retrying, self.held
        visible = sum(count or 0 for count in counts)
        if self.pending is None and not visible:
            return None
        return visible

    @classmethod
    def add_up(cls, parts: Iterable[StateCounts]) -> StateCounts:
        """Add up what is visible. An event counts once for each destination or consumer that has not finished it."""
        parts = list(parts)
        ages = [part.oldest_age for part in parts if part.oldest_age]
        return cls(
            pending=sum(part.pending or 0 for part in parts),
            retrying=sum(part.retrying or 0 for part in parts),
            held=sum(part.held or 0 for part in parts),
            dead_letters=sum(part.dead_letters or 0 for part in parts),
            oldest_age=max(ages, default=None),
        )
