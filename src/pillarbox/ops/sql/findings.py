"""A problem that `status`, the doctor, the dashboard and the metrics report. `ops/status/causes.py` lists the kinds."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Literal

from pillarbox.db.sql.audit_log import Response

Severity = Literal["critical", "warning", "notice"]
"""A critical finding needs action now, a warning needs action later, and a notice usually resolves itself."""


@dataclass(frozen=True, slots=True)
class Finding:
    """A problem with the outbox, and what to do about it.

    Attributes:
        cause: The kind of problem, which is also the name of its runbook.
        advice: What the operator should do.
        commands: The commands that carry out the advice.
        evidence: Details and error messages. These are not translated.
        since: When the problem began, if known.
        events: The number of affected events, if known.
        keys: The number of affected ordering keys, if known.
        subject: Distinguishes findings with the same cause, for example by destination.
        ack: The acknowledgment of the operator who is working on the problem, if any.
    """

    cause: str
    severity: Severity
    title: str
    advice: str
    commands: Sequence[str] = field(default_factory=list)
    evidence: Sequence[str] = ()
    since: datetime | None = None
    events: int | None = None
    keys: int | None = None
    subject: str = ""
    ack: Response | None = None
