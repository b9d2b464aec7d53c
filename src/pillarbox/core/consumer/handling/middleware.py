"""Middleware: context managers that a consumer enters around each call of a handler."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, AsyncExitStack, ExitStack
from dataclasses import dataclass
from typing import Any, Final

from pillarbox.core.consumer.handling.decoding import Received


@dataclass(frozen=True, slots=True)
class HandlerCall:
    """One call of a handler, as middleware receives it (see `Consumer.add_middleware`).

    Attributes:
        handler: The qualified name of the handler's function.
        events: The events that the handler receives. There is exactly one, unless it is a batch handler.
        session: The ``Session`` or ``AsyncSession`` of the transaction, or None if the handler runs without one.

    Example:
        def tenant_context(call: HandlerCall):
            return use_tenant(call.event.headers["tenant"])
    """

    handler: str
    events: Sequence[Received[Any]]
    session: Any

    @property
    def event(self) -> Received[Any]:
        """The first of the events."""
        return self.events[0]


_SUPPRESSED: Final = "A middleware failed before the handler ran, and an outer middleware suppressed the error."

Middleware = Callable[[HandlerCall], AbstractContextManager[object] | AbstractAsyncContextManager[object]]


def run_in_middleware(middleware: Sequence[Middleware], call: HandlerCall, handler: Callable[[], object]) -> object:
    """Call a handler inside the middleware. Its exception propagates even if a middleware suppresses it."""
    failure: BaseException = RuntimeError(_SUPPRESSED)
    with ExitStack() as stack:
        for make_context in middleware:
            context = make_context(call)
            if not isinstance(context, AbstractContextManager):
                raise TypeError(f"The middleware {make_context!r} did not return a synchronous context manager.")
            stack.enter_context(context)
        try:
            result = handler()
            if call.session is not None:
                call.session.flush()  # Hooks that run during the flush may need the middleware's context.
        except BaseException as error:
            failure = error
            raise
        return result
    raise failure


async def run_async_in_middleware(
    middleware: Sequence[Middleware], call: HandlerCall, handler: Callable[[], Awaitable[object]]
) -> object:
    """Do the same as `run_in_middleware` for an async handler. Each middleware may be synchronous or asynchronous."""
    failure: BaseException = RuntimeError(_SUPPRESSED)
    async with AsyncExitStack() as stack:
        for make_context in middleware:
            context = make_context(call)
            if isinstance(context, AbstractAsyncContextManager):
                await stack.enter_async_context(context)
            else:
                stack.enter_context(context)
        try:
            result = await handler()
            if call.session is not None:
                await call.session.flush()
        except BaseException as error:
            failure = error
            raise
        return result
    raise failure
