"""Every use of Celery's private names. Each Django process imports this module, so it must not import Celery."""

from __future__ import annotations

import sys
from typing import Any

from pillarbox.support.process.dependencies import private_api


def list_applications() -> list[Any]:
    """Return the Celery applications that this process has created."""
    state = sys.modules.get("celery._state")
    if state is None:
        return []

    with private_api("Celery", "store the tasks that are called by name"):
        return list(state._get_active_apps())
