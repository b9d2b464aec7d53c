"""What a relay at work writes down."""

from collections.abc import Collection, Sequence

import pytest

from pillarbox.brokers.memory.publisher import MemoryPublisher
from pillarbox.brokers.publishing import Confirmed, Outcome, Rejected, Unknown
from pillarbox.events.message import Message
from tests.crash.relay_harness import Lab
from tests.integration.relay.working import relay
from tests.waiting import wait_until


class Moody(MemoryPublisher):
    """Takes all but the key ``bad``: for that it has no answer, then refuses it for now, then for good."""

    def __init__(self) -> None:
        super().__init__()
        self._answers = [Unknown("silence", True), Rejected("not now", False), Rejected("never", True)]

    def publish(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> list[Outcome]:
        return [self._answers.pop(0) if one.key == "bad" else Confirmed() for one in messages]


def work(lab: Lab) -> None:
    lab.add("a", "bad", "b")
    with relay(lab.url, Moody(), lease=30) as one:
        wait_until(lambda: (one.stats.sent, one.stats.dead) == (2, 1), 30, "the end")


def test_each_failed_send_has_a_row_and_one_that_went_well_is_only_counted(lab: Lab) -> None:
    work(lab)
    attempts = lab.rows("SELECT id, outcome, error FROM outbox_attempt ORDER BY attempted_at")
    assert sorted(attempts) == [(2, "rejected", "never"), (2, "rejected", "not now"), (2, "unknown", "silence")]
    assert lab.rows("SELECT destination, SUM(sent), SUM(dead) FROM outbox_stats GROUP BY destination") == [
        ("orders", 2, 1)
    ]


def test_a_relay_delivers_without_its_journal(lab: Lab, caplog: pytest.LogCaptureFixture) -> None:
    lab.execute("DROP TABLE outbox_attempt, outbox_stats, outbox_incident")
    work(lab)
    assert caplog.text.count("events are published without it") == 1
