"""Starting, stopping and pausing: flags, signals that drain, and a consumer in a thread of its own."""

from __future__ import annotations

import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType, TracebackType

from pillarbox.consumer.stats import ConsumerStats
from pillarbox.logs import get_logger

_log = get_logger("pillarbox.consumer")


class StopFlag:
    """A plain flag. Not a threading.Event: setting one in a signal handler can deadlock with what it interrupted."""

    __slots__ = ("_asked",)

    def __init__(self) -> None:
        self._asked = False

    def set(self) -> None:
        """Ask to stop. Safe from any thread and from a signal handler."""
        self._asked = True

    def is_set(self) -> bool:
        """True once somebody asked."""
        return self._asked


class PauseFlag(StopFlag):
    """The same, and it can be taken back."""

    __slots__ = ()

    def clear(self) -> None:
        """Go on."""
        self._asked = False


class Running:
    """What ``consumer.start()`` returns, for tests and for applications that host their consumer.

    Leaving its ``with`` block drains and stops the consumer. An error that ended it is raised again by
    :meth:`wait_until`, :meth:`stop` and the end of the block.
    """

    def __init__(
        self,
        name: str,
        run: Callable[[Callable[[], None]], None],
        stop: StopFlag,
        stats: ConsumerStats,
        drain: float,
        timeout: float,
    ) -> None:
        self.stats = stats
        self._name = name
        self._stop = stop
        self._drain = drain
        self._ready = threading.Event()
        self._error: BaseException | None = None
        self._awaited = True
        self._thread = threading.Thread(target=self._main, args=(run,), name=f"pillarbox-consumer-{name}", daemon=True)
        self._begin(timeout)

    def _begin(self, timeout: float) -> None:
        """Start the thread and wait until the source is open, unless ``timeout`` is 0; raises what went wrong."""
        self._awaited = timeout != 0
        self._thread.start()
        if timeout == 0:
            return
        until = time.monotonic() + timeout
        while not self._ready.wait(0.02):
            self._raise_if_ended()
            if time.monotonic() > until:
                self._stop.set()
                raise TimeoutError(f"The consumer {self._name!r} was not ready after {timeout:g} s.")

    @property
    def alive(self) -> bool:
        """True while the thread runs."""
        return self._thread.is_alive()

    def wait_until(self, condition: Callable[[], object], timeout: float = 10.0) -> None:
        """Return when ``condition()`` is true; TimeoutError after ``timeout`` seconds, with the counters so far."""
        until = time.monotonic() + timeout
        while not condition():
            self._raise_if_ended()
            if time.monotonic() > until:
                raise TimeoutError(f"The consumer {self._name!r} did not get there in {timeout:g} s: {self.stats}.")
            time.sleep(0.01)

    def stop(self) -> None:
        """Finish the current event, acknowledge, close. TimeoutError when that takes longer than the drain deadline."""
        self._ask()
        if self._thread.is_alive() or isinstance(self._error, DrainInterrupted):
            raise TimeoutError(f"A handler of the consumer {self._name!r} still runs {self._drain:g} s after the stop.")
        if self._error is not None:
            error, self._error = self._error, None
            raise error

    def __enter__(self) -> Running:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, _error: BaseException | None, _trace: TracebackType | None
    ) -> None:
        if kind is None:
            self.stop()
            return
        self._ask()  # and no more: the block failed already, and its error matters more than ours

    def _ask(self) -> None:
        if self._thread.is_alive():
            self._stop.set()
            self._thread.join(self._drain)

    def _main(self, run: Callable[[Callable[[], None]], None]) -> None:
        try:
            run(self._ready.set)
        except BaseException as error:  # noqa: BLE001 - handed to whoever waits for this thread
            # Else begin() or stop() raises it, and an application may look at neither for weeks.
            if not self._stop.is_set() and (self._ready.is_set() or not self._awaited):
                _log.error("consumer %s has ended and applies nothing any more", self._name, exc_info=error)
            self._error = error

    def _raise_if_ended(self) -> None:
        if self._error is not None:
            error, self._error = self._error, None
            raise error


# Signals --------------------------------------------------------------------------------------------------------------


class DrainInterrupted(BaseException):
    """The handler in progress took longer than the drain deadline: it is rolled back, and its event comes again.

    Not an Exception, so that a handler's ``except Exception`` does not swallow it (like KeyboardInterrupt).
    """


@contextmanager
def draining_signals(stop: Callable[[], None], deadline: float) -> Iterator[None]:
    """Call ``stop`` on the first signal; raise DrainInterrupted in the main thread ``deadline`` seconds later.

    Does nothing outside the main thread, where Python allows no signal handlers. Restores what was there before.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    drain = _Drain(stop, deadline)
    names = [signal.SIGTERM, signal.SIGINT]
    before = {name: signal.signal(name, drain.on_signal) for name in names}
    try:
        yield
    finally:
        drain.finished()
        for name, handler in before.items():
            signal.signal(name, handler if handler is not None else signal.SIG_DFL)


class _Drain:
    def __init__(self, stop: Callable[[], None], deadline: float) -> None:
        self._stop = stop
        self._deadline = deadline
        self._timer: threading.Timer | None = None
        self._over = False

    def on_signal(self, _number: int, _frame: FrameType | None) -> None:
        if self._over:
            return
        if self._timer is not None:
            raise DrainInterrupted
        self._stop()
        self._timer = threading.Timer(self._deadline, _wake_main_thread)
        self._timer.daemon = True
        self._timer.start()

    def finished(self) -> None:
        self._over = True
        if self._timer is not None:
            self._timer.cancel()


def _wake_main_thread() -> None:
    """A real signal and not just a flag: it also wakes a handler that waits in a system call.

    Sent to the main thread itself. Raised in the timer's thread, it would leave the main thread asleep.
    """
    main = threading.main_thread().ident
    if main is not None and hasattr(signal, "pthread_kill"):
        signal.pthread_kill(main, signal.SIGTERM)
    else:
        signal.raise_signal(signal.SIGTERM)
