"""Enforce the ``payloads`` option. Every value that a dashboard template receives passes through here.

The message of an exception from a handler can quote the payload, so it is treated as part of the payload.
"""

from __future__ import annotations

import re
from dataclasses import fields, is_dataclass, replace
from typing import Any, Final

from pillarbox.dashboard.messages import User
from pillarbox.dashboard.options import DashboardOptions
from pillarbox.inbox.effects_sql import EffectDetails
from pillarbox.ops import audit, facts, places, trace
from pillarbox.ops.consumers import GivenUp
from pillarbox.ops.sql.marks import EffectRow
from pillarbox.ops.sql.one_event import Content
from pillarbox.ops.trace.story import build_timeline, build_verdict

_ERROR_NAME: Final = re.compile(r"[\w.-]{1,80}(?:: \[PB-\d{3}\]|:|\Z)")


def visible_to(user: User | None, options: DashboardOptions, values: dict[str, Any]) -> dict[str, Any]:
    """Return the template values without the payloads, headers and error messages that the user may not see."""
    allowed = user is not None and (
        options.payloads == "everybody" or (options.payloads == "operators" and user.may_act)
    )
    return {**(values if allowed else _redact(values)), "payloads_visible": allowed}


def _redact(value: Any) -> Any:
    """Return a redacted copy. The original is cached and shared with other users."""
    match value:
        case Content():
            return value._replace(payload=b"", headers=None)
        case GivenUp():
            return replace(value, error=_hide_message(value.error))
        case EffectRow():
            return value._replace(error=value.error and _hide_message(value.error))
        case EffectDetails():
            return value._replace(error=value.error and _hide_message(value.error), answer=None, refusal=None)
        case places.SetAside():
            return replace(value, reason=_hide_message(value.reason))
        case facts.SetAside():
            return value._replace(reason=_hide_message(value.reason))
        case facts.Finding(cause="consumer-dead-letters"):
            return replace(value, evidence=[_hide_message(line) for line in value.evidence])
        case audit.Entry(action="redeliver", outcome="dead again"):
            return replace(value, detail=_hide_message(value.detail))
        case trace.Trace():  # its sentences quote the errors, so they are built again
            redacted = _redact(value.facts)
            return trace.Trace(build_verdict(redacted), build_timeline(redacted), redacted)
    return _redact_children(value)


def _redact_children(value: Any) -> Any:
    if type(value) is dict:
        return {key: _redact(child) for key, child in value.items()}
    if isinstance(value, (list, tuple)):
        return getattr(value, "_make", type(value))(map(_redact, value))
    if is_dataclass(value) and not isinstance(value, type):
        return replace(value, **{field.name: _redact(getattr(value, field.name)) for field in fields(value)})
    return value


def _hide_message(error: str) -> str:
    """Keep only the exception's class and Pillarbox's error code."""
    name = _ERROR_NAME.match(error)
    if name and name[0] == error:
        return error
    return f"{name[0] if name else ''} (message hidden)".lstrip()
