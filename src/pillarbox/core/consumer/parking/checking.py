"""The parking worker's round trip that records finished events and checks the next ones (``quick_handlers.py``)."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from pillarbox.core.consumer.error_reporting import DatabaseOutage, describe_database_error, is_bug, is_outage
from pillarbox.core.consumer.handling.inbox_connection import LOCK_WAIT_SECONDS, InboxConnection
from pillarbox.core.consumer.stats import ConsumerStats
from pillarbox.core.consumer.work_queue import WorkQueue
from pillarbox.core.inbox.checks import CheckResult, record_and_check
from pillarbox.support import faultpoints
from pillarbox.support.text.logs import get_logger

_log = get_logger("pillarbox.consumer")


class Checker:
    """Runs the checks of a `WorkQueue`. Only the parking worker calls its method."""

    def __init__(
        self,
        consumer: str,
        queue: WorkQueue,
        outage: DatabaseOutage,
        stats: ConsumerStats,
        monotonic: Callable[[], float],
    ) -> None:
        self._consumer = consumer
        self._queue = queue
        self._outage = outage
        self._stats = stats
        self._monotonic = monotonic

    def record_and_check(self, inbox: InboxConnection) -> None:
        queue = self._queue
        with queue.workflow() as work:
            checks = work.begin_checks(self._monotonic(), may_start=queue.may_start())
        if not (checks.succeeded or checks.to_check):
            return
        statement = partial(
            record_and_check,
            consumer=self._consumer,
            succeeded=[job.event_id for job in checks.succeeded],
            hashes={event_id: job.key_hash for event_id, job in checks.to_check},
            lock_wait=LOCK_WAIT_SECONDS,
        )
        try:
            results = inbox.write_in_one_round_trip(statement)
        except Exception as error:  # Drivers raise various errors for text that they cannot encode.
            if must_wait := is_outage(error, inbox.dialect):
                queue.wait_for_database(self._outage.record_failure(error))
            with queue.workflow() as work:
                work.abandon_checks(checks, self._monotonic(), is_outage=must_wait)
            if is_bug(error):
                raise
            if not must_wait:
                template = "consumer %s: could not check or record some events together, so it claims each of them: %s"
                _log.warning(template, self._consumer, describe_database_error(error))
            return
        if checks.succeeded:
            faultpoints.reach("consumer.after-commit")
            self._outage.record_success()
        self._stats.increment("applied", len(checks.succeeded))
        self._stats.increment("duplicates", sum(result is CheckResult.RECORDED for result in results.values()))
        with queue.workflow() as work:
            work.complete_checks(checks, results, self._monotonic())
