"""The possible next steps for a job after a worker has processed it."""

from __future__ import annotations

from typing import NamedTuple

from pillarbox.core.consumer.jobs import Job
from pillarbox.core.inbox.parking import Failure


class Finished(NamedTuple):
    """The event needs no further processing: it is recorded in the inbox, or the failure policy drops it."""


class Succeeded(NamedTuple):
    """The handlers ran without a transaction, so the event still needs its inbox record."""


class Park(NamedTuple):
    """Store the event in the database, or update it there.

    Attributes:
        failure: Why the event failed. None if it has not run, because its key has a hold.
        during_outage: Replaces ``failure`` if the database had an outage while the handlers ran.
    """

    failure: Failure | None = None
    during_outage: Failure | None = None


class WaitForDatabase(NamedTuple):
    """The database is unavailable. All events wait in memory for ``seconds``, and no attempt is counted."""

    seconds: float


class NotAttempted(NamedTuple):
    """The event was not tried. A worker can take it again immediately."""


class Postpone(NamedTuple):
    """The event waits in memory for ``seconds``, and no attempt is counted. Health checks report ``problem``."""

    seconds: float
    problem: str = ""


class Crashed(NamedTuple):
    """An error is ending the consumer. The event is not acknowledged, and its claim expires as after a real crash."""


NextStep = Finished | Succeeded | Park | WaitForDatabase | NotAttempted | Postpone | Crashed
"""The action to take for a job after a worker has processed it."""

JobOutcome = tuple[Job, NextStep]
