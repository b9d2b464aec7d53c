"""Give the callbacks of a stored call their task IDs in advance.

Otherwise, a worker generates them. A duplicate of the task would then send its callbacks with new IDs, which ``@once``
cannot recognize. Celery's ``freeze()`` is not used, because it changes signatures that the application may send again.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final
from uuid import uuid4

from celery.utils.functional import maybe_list

_COMPOUND_TYPES: Final = ("chain", "group", "chord")


def freeze_links(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of a call's options in which each ``link`` has an ID, also in the steps that follow the call."""
    frozen = dict(options)
    if options.get("link"):
        frozen["link"] = _copy_signatures(maybe_list(options["link"]), needs_id=True)

    for name in ("chain", "chord"):
        if options.get(name):
            frozen[name] = _copy_signatures(options[name], needs_id=False)

    return frozen


def _copy_signatures(value: Any, *, needs_id: bool) -> Any:
    """Copy a signature or a list of them into plain dicts, which is the form that a worker gets."""
    if isinstance(value, (list, tuple)):
        return [_copy_signatures(item, needs_id=needs_id) for item in value]
    if not isinstance(value, dict):
        return value

    copy = {**value, "options": freeze_links(value.get("options") or {})}
    if value.get("subtask_type") in _COMPOUND_TYPES:
        copy["kwargs"] = parts = dict(value["kwargs"])
        for name in parts.keys() & {"tasks", "header", "body"}:
            parts[name] = _copy_signatures(parts[name], needs_id=needs_id)
    elif needs_id and not value.get("subtask_type"):
        copy["options"].setdefault("task_id", str(uuid4()))

    return copy
