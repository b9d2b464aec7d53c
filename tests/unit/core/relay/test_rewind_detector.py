"""The event by which a relay notices that its database has lost commits."""

from collections.abc import Callable
from itertools import count
from typing import Any

import pytest
from sqlalchemy import Connection, create_engine

from pillarbox import Event, Outbox, install
from pillarbox.core.relay.sql.lost_commits import RewindDetector, SeenEvent
from pillarbox.core.relay.store import ReadResult
from tests.support.relay.deliveries import delivery


def test_detector_watches_the_highest_row_id_of_all_reads() -> None:
    """A read is sorted by partition, so its last row need not be the newest."""
    detector = RewindDetector("relay")
    for row_ids in ((3, 9, 5), (7,)):
        detector.note_read(ReadResult([delivery(row_id) for row_id in row_ids], dangling=[], more=False))
        assert detector.newest.row_id == 9


@pytest.mark.parametrize("reconnect_before_step", range(2))
def test_nested_check_does_not_change_whether_a_missing_event_is_a_rewind(
    sqlite_url: str, reconnect_before_step: int
) -> None:
    """A check can replace the relay's connection, and the new connection then runs a check of its own."""
    engine, detector, steps = create_engine(sqlite_url), RewindDetector("relay"), count()
    install(engine, ["outbox"])
    with engine.begin() as connection:
        Outbox().add(connection, Event(1, type="t"), "orders")
    missing = detector.newest = SeenEvent(2, "missing")

    def run(work: Callable[[Connection], Any]) -> Any:
        if next(steps) == reconnect_before_step:
            assert detector.check(run, after_error=False)
        with engine.begin() as connection:
            return work(connection)

    detector.check(run, after_error=False)
    engine.dispose()
    assert next(steps) > reconnect_before_step
    assert (detector.lost, detector.newest.row_id) == (missing, 0)
