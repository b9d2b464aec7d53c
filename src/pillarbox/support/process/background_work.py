"""Keep Pillarbox's polling, heartbeats and other background work out of the application's traces.

All of Pillarbox's threads come from `create_thread`. The asyncio tasks that they start inherit their context variables.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from importlib import import_module
from typing import Any, Final

SQS_CLOSING_THREAD_NAME: Final = "pillarbox-sqs-close"
"""A command waits for this thread without a timeout. It ends after a long poll, and releases that poll's messages."""

_is_background_work: Final = ContextVar("pillarbox.is_background_work", default=False)


def is_background_work() -> bool:
    """Tell a tracing tool's filter whether the current code is Pillarbox's own work, such as polling.

    OpenTelemetry needs no filter, because Pillarbox suppresses its instrumentation during that work.

    Returns:
        True in relays and consumers, except while they run your handlers, middleware or callbacks.

    Example:
        >>> is_background_work()
        False
    """
    return _is_background_work.get()


def create_thread(
    *, target: Callable[..., object], name: str, daemon: bool, args: Sequence[object] = ()
) -> threading.Thread:
    """Return a thread that calls ``target`` as `background_work`. The thread is not started yet."""
    return threading.Thread(target=background_work()(target), args=args, name=name, daemon=daemon)


@contextmanager
def background_work() -> Iterator[None]:
    """Stop instrumented database drivers and broker clients from creating spans during the block."""
    token = _is_background_work.set(True)
    try:
        with _suppress_opentelemetry():
            yield
    finally:
        _is_background_work.reset(token)


@contextmanager
def application_work() -> Iterator[None]:
    """Interrupt `background_work` for the block, so that the application's code is traced."""
    context: Any = None
    if is_background_work():
        context = sys.modules.get("opentelemetry.context")

    attached = None
    if hasattr(context, "detach"):  # Another thread may still be importing the module.
        attached = context.attach(context.Context())

    token = _is_background_work.set(False)
    try:
        yield
    finally:
        _is_background_work.reset(token)
        if attached is not None:
            context.detach(attached)


def _suppress_opentelemetry() -> AbstractContextManager[object]:
    if "opentelemetry" not in sys.modules:
        return nullcontext()

    try:
        utilities = import_module("opentelemetry.instrumentation.utils")
    except ImportError:  # No library can be instrumented without this package.
        return nullcontext()

    return getattr(utilities, "suppress_instrumentation", nullcontext)()  # It was added in version 0.44.
