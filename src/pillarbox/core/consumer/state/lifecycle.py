"""Start and stop a consumer: the stop and pause flags, the background thread, and signal handling."""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from pillarbox.core.consumer.handlers.handler_timeout import ShutdownInterrupted
from pillarbox.core.consumer.reporting.stats import ConsumerStats
from pillarbox.errors import PillarboxError
from pillarbox.support.process.background_work import create_thread
from pillarbox.support.process.signals import StopSignals
from pillarbox.support.text.logs import get_logger

_log = get_logger("pillarbox.consumer")

CLEANUP_SECONDS: Final = 5.0
"""After the shutdown timeout, a consumer gets this long to return its claims. Otherwise they would count as crashes."""


class Flag:
    """A boolean that any thread or signal handler may set.

    ``threading.Event`` takes a lock, so setting it in a signal handler can deadlock with the interrupted code.
    """

    __slots__ = ("_value",)

    def __init__(self) -> None:
        self._value = False

    def set(self) -> None:
        self._value = True

    def clear(self) -> None:
        self._value = False

    def is_set(self) -> bool:
        return self._value


class RunningConsumer:
    """A consumer that runs in a background thread, as returned by ``Consumer.start()``.

    Leaving the ``with`` block stops the consumer gracefully. If an error has ended the consumer, ``wait_until()``,
    ``stop()`` or the end of the block raises it.

    Attributes:
        stats: The consumer's counters.

    Example:
        with consumer.start() as running:
            running.wait_until(lambda: running.stats.applied == 3)
    """

    def __init__(
        self,
        name: str,
        run: Callable[[Callable[[], None]], None],
        stop: Flag,
        stats: ConsumerStats,
        shutdown_timeout: float,
        start_timeout: float,
    ) -> None:
        self.stats = stats
        self._name = name
        self._stop = stop
        self._shutdown_timeout = shutdown_timeout
        self._ready = threading.Event()
        self._error: BaseException | None = None
        self._start_waits_for_ready = start_timeout != 0  # A timeout of 0 makes start() return immediately.

        self._thread = create_thread(target=self._main, args=(run,), name=f"pillarbox-consumer-{name}", daemon=True)
        self._thread.start()
        if self._start_waits_for_ready:
            self._wait_until_ready(start_timeout)

    @property
    def alive(self) -> bool:
        """True while the thread is running."""
        return self._thread.is_alive()

    def wait_until(self, condition: Callable[[], object], timeout: float = 10.0) -> None:
        """Block until a condition is true. This is meant for tests.

        Args:
            condition: A function that is called repeatedly until it returns a true value.
            timeout: The maximum number of seconds to wait. Defaults to 10.

        Raises:
            TimeoutError: The condition was still false. The message contains the consumer's counters.

        Example:
            running.wait_until(lambda: running.stats.dead == 1, timeout=30)
        """
        deadline = time.monotonic() + timeout
        while not condition():
            self._raise_pending_error()
            if time.monotonic() > deadline:
                raise TimeoutError(
                    f"The consumer {self._name!r} did not meet the condition within {timeout:g} s: {self.stats}."
                )
            time.sleep(0.01)

    def stop(self) -> None:
        """Finish and acknowledge the events in progress, close the connections, and wait for the thread.

        Raises:
            TimeoutError: A handler exceeded ``shutdown_timeout``.

        Example:
            running = consumer.start(timeout=0)
            atexit.register(running.stop)
        """
        self._stop_and_join()
        if self._thread.is_alive() or isinstance(self._error, ShutdownInterrupted):
            raise TimeoutError(
                f"A handler or resource of the consumer {self._name!r} is still running"
                f" {self._shutdown_timeout:g} s after stop()."
            )
        self._raise_pending_error()

    def __enter__(self) -> RunningConsumer:
        return self

    def __exit__(self, error_class: type[BaseException] | None, *_: object) -> None:
        if error_class is None:
            self.stop()
        else:
            self._stop_and_join()  # do not hide the block's exception behind the consumer's

    def _wait_until_ready(self, timeout: float) -> None:
        deadline = time.monotonic() + timeout
        while not self._ready.wait(0.02):
            self._raise_pending_error()
            if time.monotonic() > deadline:
                self._stop.set()
                raise TimeoutError(f"The consumer {self._name!r} was not ready after {timeout:g} s.")

    def _stop_and_join(self) -> None:
        if self._thread.is_alive():
            self._stop.set()
            self._thread.join(self._shutdown_timeout + CLEANUP_SECONDS)

    def _main(self, run: Callable[[Callable[[], None]], None]) -> None:
        try:
            run(self._ready.set)
        except BaseException as error:  # noqa: BLE001 - raised again in the thread that waits for this one
            # If neither start() nor stop() is about to raise the error, it could go unnoticed for weeks, so log it.
            will_be_raised = self._stop.is_set() or (not self._ready.is_set() and self._start_waits_for_ready)
            if not will_be_raised:
                template = "consumer %s has ended with an error and no longer applies events: %s"
                # A PillarboxError explains its cause and its fix, which a traceback would only make harder to find.
                _log.error(template, self._name, error, exc_info=not isinstance(error, PillarboxError))

            self._error = error

    def _raise_pending_error(self) -> None:
        if self._error is not None:
            error, self._error = self._error, None
            raise error


# Signals


@contextmanager
def shutdown_on_signals(stop: Callable[[], None], timeout: float) -> Iterator[None]:
    """Call ``stop`` on the first SIGTERM or SIGINT, and end the block on the second, with the commands' exit code.

    The consumer itself enforces ``timeout``, its shutdown timeout, on handlers. If the block is still running somewhat
    later, for example because it is connecting to a server that does not answer, it is interrupted too.

    The previous signal handlers are restored on exit, and in forked processes. Outside the main thread, where Python
    does not allow signal handlers, this does nothing.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return

    signals: list[int] = []
    timed_out = Flag()

    def on_timeout() -> None:
        timed_out.set()
        os.kill(os.getpid(), signal.SIGTERM)  # Only a signal interrupts a system call of the main thread.

    timer = threading.Timer(timeout + CLEANUP_SECONDS, on_timeout)
    timer.daemon = True

    def on_signal(number: int) -> None:
        signals.append(number)
        if len(signals) > 1:
            raise ShutdownInterrupted

        stop()
        timer.start()

    stop_signals = StopSignals(on_signal)
    try:
        stop_signals.install()
        yield
        stop_signals.wait_for_duplicates()
    except ShutdownInterrupted:
        if len(signals) < 2 or timed_out.is_set():
            raise

        _log.error("second signal: exiting immediately; events in flight will be handled again")
        raise SystemExit(128 + signals[1]) from None
    finally:
        timer.cancel()
        stop_signals.uninstall()
