"""Renew the claims of running handlers, so that no other process starts a second copy."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from pillarbox.core.consumer.database_outage import describe_database_error
from pillarbox.core.consumer.handling.inbox_connection import InboxConnection
from pillarbox.core.consumer.work_queue import WorkQueue
from pillarbox.core.inbox.claims import Claimant
from pillarbox.support.process.background_work import create_thread
from pillarbox.support.text.logs import get_logger

_log = get_logger("pillarbox.consumer")


class LeaseRenewer:
    """A thread that renews the claims whose handlers are slow. It connects only while it has something to renew.

    Args:
        with_connection: Calls a function with a new connection. It must not depend on the consumer's workers.
    """

    def __init__(
        self,
        claimant: Claimant,
        queue: WorkQueue,
        monotonic: Callable[[], float],
        with_connection: Callable[[Callable[[InboxConnection], Any]], Any],
    ) -> None:
        self._claimant = claimant
        self._queue = queue
        self._monotonic = monotonic
        self._with_connection = with_connection
        self._stopped = threading.Event()

    @contextmanager
    def running(self) -> Iterator[None]:
        """Run the thread until the block ends."""
        create_thread(target=self._main, name=f"pillarbox-leases-{self._claimant.consumer}", daemon=True).start()
        try:
            yield
        finally:
            self._stopped.set()

    def _main(self) -> None:
        lease = self._claimant.lease
        while not self._stopped.wait(lease / 10):
            with self._queue.pending_work() as work:
                now, claims = self._monotonic(), work.claims.copy()
            if not any(now - claim.renewed_at >= lease / 10 for claim in claims.values() if not claim.is_lost):
                continue
            renew = partial(self._claimant.renew, hashes=[key for key, claim in claims.items() if not claim.is_lost])
            try:
                renewed, lost = self._with_connection(partial(InboxConnection.write, work=renew))
            except Exception as error:  # noqa: BLE001 - the workers report an outage, and this thread must try again
                reason = describe_database_error(error)
                _log.info("consumer %s: could not renew its claims: %s", self._claimant.consumer, reason)
                continue
            for key_hash in renewed:
                claims[key_hash].renewed_at = now
            with self._queue.pending_work() as work:
                lost = {key_hash for key_hash in lost if work.is_running(claims[key_hash])}
            if lost:
                template = "consumer %s: %d claims expired while their handlers ran, so the events may run twice"
                _log.warning(template, self._claimant.consumer, len(lost))
            for key_hash in lost:
                claims[key_hash].is_lost = True
