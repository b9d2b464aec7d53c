"""Runs the recovery from a lost log position in the background of a relay.

Recovery waits for open transactions and scans the whole outbox, which can take minutes. On its own thread it does not
block the relay's health checks or its shutdown. Once the relay has released its leases, the thread can write nothing.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Final

from sqlalchemy import Engine

from pillarbox.cdc.state import Fence
from pillarbox.cdc.switching import recover
from pillarbox.db.engines import Timeouts, relay_engine
from pillarbox.db.naming import naming_of
from pillarbox.errors import DatabaseBusyError, MigrationLockedError

MIN_INTERVAL: Final = 5.0
"""Seconds between two recoveries. A cause that persists must not make the relay scan the outbox without a pause."""


class Recovery:
    """The recoveries of one relay, one at a time. Call it from the relay's own thread."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._thread: threading.Thread | None = None
        self._error: Exception | None = None
        self._not_before = 0.0

    def is_running(self, seconds: float = 0.0) -> bool:
        """Wait up to ``seconds`` for the current recovery. If it has failed, raise its error, once."""
        if self._thread is not None:
            self._thread.join(seconds)
            if self._thread.is_alive():
                return True
        error, self._error, self._thread = self._error, None, None
        if error is not None:
            raise error
        return False

    def start(self, fence: Fence, wake: Callable[[], None]) -> None:
        """Start a recovery, unless the last one was too recent. ``wake`` is called when it ends."""
        if time.monotonic() >= self._not_before:
            self._thread = threading.Thread(target=self._run, args=(fence, wake), name="pillarbox-recover", daemon=True)
            self._thread.start()

    def _run(self, fence: Fence, wake: Callable[[], None]) -> None:
        try:
            # A separate engine: recovery changes session settings and needs a short lock timeout.
            prefix = naming_of(self._engine).prefix
            recover(relay_engine(self._engine, timeouts=Timeouts(lock=1), table_prefix=prefix), fence)
        except MigrationLockedError as error:
            self._error = DatabaseBusyError(
                f"The relay cannot recover its log position yet. {error.message}",
                fix="End that transaction. The relay tries again automatically.",
            )
        except Exception as error:  # noqa: BLE001 - raised again in the relay's own thread, by is_running()
            self._error = error
        finally:
            self._not_before = time.monotonic() + MIN_INTERVAL
            wake()
