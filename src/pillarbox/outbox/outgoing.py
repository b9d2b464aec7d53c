"""What integrations share on the way in: an event with its address and time, and one call for either colour."""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime
from typing import Any, NamedTuple

from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession, async_scoped_session

from pillarbox.db.application import AsyncTarget, Face, Target, async_side
from pillarbox.db.pending import Pending, waiting_on
from pillarbox.events.destination import To
from pillarbox.events.event import Event


class Outgoing(NamedTuple):
    """The arguments of an ``add``."""

    event: Event[Any]
    to: To
    available_at: datetime | None = None


def in_colour(session: Target | AsyncTarget, what: str, write: Callable[[Any], object]) -> Any:
    """``write(session)``. For an async session that is to be awaited, or its commit fails (PB-026) naming ``what``."""
    if not isinstance(session, (AsyncSession, async_scoped_session, AsyncConnection)):
        return write(session)
    side = async_side(session, Face("AsyncOutbox", "Outbox"))
    return Pending(waiting_on(side.sync), what, lambda: side.run(write))
