"""Let the ``close()`` of one session or connection raise an error, after it has released everything as usual.

SQLAlchemy's events cannot do this. A connection has the same event for ``close()`` and ``rollback()``. With asyncio,
listeners run in another task or greenlet, so they cannot see whether the application is handling an exception.
"""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable
from functools import lru_cache
from inspect import isawaitable
from typing import Any, Final

from sqlalchemy import Connection
from sqlalchemy.orm import Session

from pillarbox.db.drivers.private_sqlalchemy import find_async_wrapper

_CHECK_ATTRIBUTE: Final = "pillarbox_close_check"

CloseCheck = Callable[[Any], Exception | None]


def check_on_close(target: Session | Connection, check: CloseCheck) -> None:
    """Call ``check(target)`` before each ``close()``, and raise its result afterwards, unless that hides an exception.

    This changes the class of this one object, or of the async object that wraps it. An attribute would not work for
    ``AsyncConnection``, which has slots, and its reference cycle would keep a dropped connection from its pool.
    """
    owner: Any = find_async_wrapper(target) or target
    if not hasattr(owner, _CHECK_ATTRIBUTE):
        owner.__class__ = _extend_class(type(owner), check)  # type: ignore[arg-type]


@lru_cache(maxsize=128)  # Each sessionmaker has a class of its own.
def _extend_class(base: Any, check: CloseCheck) -> type:
    def close(self: Any) -> Any:
        target = getattr(self, "sync_session", None) or getattr(self, "sync_connection", self)
        error = check(target)
        result = base.close(self)

        if error is None or sys.exception() is not None:
            return result
        if isawaitable(result):
            return _raise_after(result, error)
        raise error

    return type(base.__name__, (base,), {"__slots__": (), "close": close, _CHECK_ATTRIBUTE: check})


async def _raise_after(closing: Awaitable[None], error: Exception) -> None:
    await closing
    raise error
