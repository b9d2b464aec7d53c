"""The changes to holds that wait for the parking worker. Their jobs stay in progress until they are stored."""

from __future__ import annotations

from dataclasses import dataclass, field

from pillarbox.core.consumer.jobs import Claim, Finished, Job, NextStep, Park, Succeeded


@dataclass(eq=False, slots=True)
class _Write:
    """A change to the hold of ``job``.

    Attributes:
        due: The monotonic time by which to store it, or after an error, the time of the next try.
        errors: The number of failed tries. A try whose response was lost may have been committed.
        problem: The latest error, for health checks.
    """

    job: Job
    due: float = field(default=0.0, kw_only=True)
    errors: int = field(default=0, kw_only=True)
    problem: str = field(default="", kw_only=True)

    def postpone(self, until: float, problem: str = "") -> None:
        self.due, self.problem = until, problem
        self.errors += 1


@dataclass(eq=False, slots=True)
class ParkEvents(_Write):
    """Park a message that has failed or must wait, and the ``later_jobs`` of its key."""

    outcome: Park
    later_jobs: list[Job] = field(default_factory=list)

    @property
    def may_be_refused(self) -> bool:
        """True if the events could also wait in the buffer."""
        return self.outcome.failure is None and not self.errors


@dataclass(eq=False, slots=True)
class ParkAndClaim(_Write):
    """Park a message, and claim it unless its key already has a hold.

    Attributes:
        has_started: True if a worker has taken the job, which then continues whether or not it gets the claim.
        outcome: The job's outcome, if its handlers have ended before this write was stored.
        found_hold: True if the message was stored behind other events.
    """

    has_started: bool = False
    outcome: NextStep | None = None
    found_hold: bool = False

    @property
    def may_be_refused(self) -> bool:
        return not (self.has_started or self.errors)


@dataclass(eq=False, slots=True)
class ReleaseClaim(_Write):
    """Store the outcome of a claim's last job, and end the claim."""

    outcome: Finished | Succeeded | Park
    claim: Claim


Write = ParkEvents | ParkAndClaim | ReleaseClaim
