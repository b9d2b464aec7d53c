"""Notices that a relay can send no task although it is connected, so that it does not report itself as ready."""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from typing import Final

from pillarbox.brokers.publishing import Confirmed, FailedOutcome, Outcome, Unknown
from pillarbox.core.relay.partitions import MAX_PROBE_DELAY
from pillarbox.events.message import Message
from pillarbox.support.text.masking import mask_text

_MIN_TASKS: Final = 3
"""If fewer tasks have failed, they may be the cause themselves."""

_FORGET_SECONDS: Final = 4 * MAX_PROBE_DELAY
"""If no task is retried for this long, none waits for this relay any more."""


class TaskFailures:
    """The tasks that have failed since the last confirmed one. Only the sender thread records them."""

    def __init__(self) -> None:
        self._task_ids: set[str] = set()
        self._reason = ""
        self._failed_at = -math.inf

    @property
    def reason(self) -> str:
        """Why the relay can send no task, or an empty string. Any thread may read this."""
        is_recent = time.monotonic() - self._failed_at < _FORGET_SECONDS
        return mask_text(self._reason) if is_recent and len(self._task_ids) >= _MIN_TASKS else ""

    def record(self, tasks: Sequence[Message], outcomes: Sequence[Outcome]) -> None:
        if any(isinstance(outcome, Confirmed) for outcome in outcomes):
            self._task_ids = set()
            return

        for task, outcome in zip(tasks, outcomes, strict=True):
            if not isinstance(outcome, FailedOutcome):
                continue

            # A full or missing queue is no fault of the relay. An outage of the broker is reported elsewhere.
            is_cut_off = isinstance(outcome, Unknown) and outcome.scope == "route"
            if is_cut_off or outcome.cause in ("access-denied", "no-broker"):
                self._reason = outcome.reason
                self._failed_at = time.monotonic()
                if len(self._task_ids) < _MIN_TASKS:
                    self._task_ids.add(task.event_id)
