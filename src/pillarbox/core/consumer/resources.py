"""Resources: context managers, such as an HTTP client, that stay open while a consumer runs."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, AbstractContextManager, AsyncExitStack, ExitStack, contextmanager
from typing import Generic, TypeAlias, TypeVar

from pillarbox.core.consumer.transactions.shared_connections import call_on_loop
from pillarbox.errors import ResourceError
from pillarbox.support.process.background_work import application_work
from pillarbox.support.process.futures import wait_for_future

T = TypeVar("T")

ResourceFactory: TypeAlias = Callable[[], AbstractAsyncContextManager[T] | AbstractContextManager[T]]


class Resource(Generic[T]):
    """An object that a consumer keeps open for its handlers, as returned by `Consumer.add_resource`.

    Example:
        http: Resource[httpx.Client] = consumer.add_resource(httpx.Client)
    """

    def __init__(self, consumer: str, factory: ResourceFactory[T]) -> None:
        name = getattr(factory, "__qualname__", type(factory).__name__)
        self._label = f"The resource {name!r} of {consumer!r}"
        self._factory = factory
        self._values: list[T] = []  # There are two if a test calls deliver_to() while the consumer runs.

    @property
    def value(self) -> T:
        """The object that the context manager provides. Raises ``ConsumerError`` unless the consumer runs (PB-056)."""
        if not self._values:
            fix = "Use it only in that consumer's handlers. In a test, call them with deliver_to()."
            raise ResourceError(f"{self._label} is not open.", fix=fix)
        return self._values[-1]

    @contextmanager
    def _open(self, loop: asyncio.AbstractEventLoop | None, timeout: float, stop: Callable[[], None]) -> Iterator[None]:
        """Keep the resource open during the block. It does not get the block's exception, so it cannot suppress it."""
        stack = ExitStack()
        with self._reporting("could not be opened"):
            context = self._factory() if loop is None else _hold_on_loop(self._factory, loop, timeout, stop)
            if not isinstance(context, AbstractContextManager):
                raise TypeError("Without an async database, the function must return a synchronous context manager")

            self._values.append(stack.enter_context(context))

        try:
            yield
        finally:
            self._values.pop()
            with self._reporting("ended with an error"):
                stack.close()

    @contextmanager
    def _reporting(self, problem: str) -> Iterator[None]:
        try:
            with application_work():
                yield
        except (Exception, SystemExit, asyncio.CancelledError) as error:
            raise ResourceError(f"{self._label} {problem}: {error!r}.") from error


@contextmanager
def _hold_on_loop(
    factory: ResourceFactory[T], loop: asyncio.AbstractEventLoop, timeout: float, stop: Callable[[], None]
) -> Iterator[T]:
    """Enter and leave the context manager in one task, as task groups and AnyIO's cancel scopes require.

    Leaving may take ``timeout`` seconds. ``stop`` is called if the task ends early, as when its task group fails.
    """
    opened = Future[T]()
    closed = Future[None]()
    must_close = asyncio.Event()

    async def hold() -> None:
        try:
            async with AsyncExitStack() as stack:
                context = factory()
                if isinstance(context, AbstractAsyncContextManager):
                    opened.set_result(await stack.enter_async_context(context))
                else:
                    opened.set_result(stack.enter_context(context))

                await must_close.wait()

            if not must_close.is_set():
                raise RuntimeError("It closed while the consumer was running")

            closed.set_result(None)
        except BaseException as error:  # noqa: BLE001 - raised in the consumer's thread; SystemExit would end the loop
            if opened.done() and not must_close.is_set():
                stop()

            if opened.done():
                closed.set_exception(error)
            else:
                opened.set_exception(error)

    task = asyncio.run_coroutine_threadsafe(hold(), loop)
    try:
        wait_for_future(opened, timeout=None)
        yield opened.result()
        call_on_loop(loop, must_close.set)
        if not wait_for_future(closed, timeout):
            raise TimeoutError(f"It did not close within the shutdown timeout of {timeout:g} s")

        closed.result()
    finally:
        task.cancel()
