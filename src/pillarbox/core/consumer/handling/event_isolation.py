"""Events do not affect each other.

* Each call of a handler gets a copy of its worker's context variables, so the values that it sets reach no other call.
  Django stores the active language and time zone in such variables.
* ``sys.exit()`` and a CancelledError in a handler fail only its event, although they are not subclasses of Exception.
"""

from __future__ import annotations

from asyncio import CancelledError
from collections.abc import Awaitable, Callable
from contextvars import copy_context
from typing import Final, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")

EXIT_ERRORS: Final = (SystemExit, CancelledError)
"""A management command can raise the first, and ``asyncio.run()`` the second. Neither may end the consumer."""


def run_isolated(function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    """Call a function, and discard its changes to context variables."""
    return copy_context().run(function, *args, **kwargs)


def to_handler_error(handler_name: str, error: BaseException) -> RuntimeError:
    """Return an ordinary exception to raise instead of one of the `EXIT_ERRORS`."""
    return RuntimeError(f"The handler {handler_name!r} raised {error!r}.")


async def await_without_exit(coroutine: Awaitable[T], handler_name: str) -> T:
    """Await an async handler. A SystemExit that left its task would stop the event loop.

    A CancelledError propagates, because only ``TaskInterrupter`` knows whether the consumer has cancelled the task.
    """
    try:
        return await coroutine
    except SystemExit as error:
        raise to_handler_error(handler_name, error) from error
