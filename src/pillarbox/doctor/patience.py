"""How long servers are waited for: each answer has its deadline, so has the whole, and who is away is asked once."""

from __future__ import annotations

import time
from typing import Final

from pillarbox.doctor.check import NotVisible
from pillarbox.errors import DeadlineExceededError, PillarboxError

ANSWER_SECONDS: Final = 5


class Patience:
    """Of one examination. ``unanswered`` has each error once, by its message."""

    def __init__(self, seconds: float) -> None:
        self.unanswered: dict[str, PillarboxError] = {}
        self._seconds = seconds
        self._until = time.monotonic() + seconds
        self._away: dict[object, PillarboxError] = {}

    def before_asking(self, *places: object) -> None:
        """Raise NotVisible when one of them was given up, or the time is over."""
        for place in places:
            if place in self._away:
                raise self.no_answer(self._away[place])
        if time.monotonic() > self._until:
            raise self.no_answer(DeadlineExceededError(f"The doctor's {self._seconds:g} s are over."))

    def give_up(self, place: object, error: PillarboxError) -> NotVisible:
        """It is not asked again."""
        self._away[place] = error
        return self.no_answer(error)

    def no_answer(self, error: PillarboxError) -> NotVisible:
        """Note that the report is partial; returns what ends the check."""
        self.unanswered.setdefault(error.message, error)
        return NotVisible(f"[{error.code}] {error.message}", error.how_to_fix)
