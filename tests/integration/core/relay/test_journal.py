"""The attempts and statistics that a running relay records."""

from collections.abc import Collection, Sequence

import pytest

from pillarbox.brokers.publishing import Confirmed, Outcome, Rejected, Unknown
from pillarbox.events.message import Message
from services.waiting import wait_until
from tests.support.brokers.memory_publisher import MemoryPublisher
from tests.support.relay.process_harness import RelayHarness
from tests.support.relay.running import running_relay


class FailingPublisher(MemoryPublisher):
    """Confirms every key but ``bad``, which gets an unknown outcome, a retryable rejection, then a permanent one."""

    def __init__(self) -> None:
        super().__init__()
        self._outcomes = [
            Unknown("silence", scope="event"),
            Rejected("not now"),
            Rejected("never", scope="event", certain=True),
        ]

    def publish(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> list[Outcome]:
        return [self._outcomes.pop(0) if message.key == "bad" else Confirmed() for message in messages]


def publish_three_events(harness: RelayHarness) -> None:
    harness.add("a", "bad", "b")
    with running_relay(harness.url, FailingPublisher(), lease=30) as active_relay:
        wait_until(
            lambda: (active_relay.stats.sent, active_relay.stats.dead) == (2, 1), 30, "all events to be published"
        )


def test_each_failed_attempt_gets_a_row_and_successes_are_only_counted(harness: RelayHarness) -> None:
    publish_three_events(harness)
    attempts = harness.rows("SELECT id, outcome, error FROM pillarbox_attempt ORDER BY attempted_at")
    assert sorted(attempts) == [(2, "rejected", "never"), (2, "rejected", "not now"), (2, "unknown", "silence")]
    assert harness.rows("SELECT destination, SUM(sent), SUM(dead) FROM pillarbox_stats GROUP BY destination") == [
        ("orders", 2, 1)
    ]


def test_a_relay_delivers_without_its_journal(harness: RelayHarness, caplog: pytest.LogCaptureFixture) -> None:
    harness.add("first")
    with running_relay(harness.url, FailingPublisher(), lease=30) as relay:
        wait_until(lambda: relay.stats.sent == 1, 30, "the relay to start, which it does only with all tables")
        for table in ("pillarbox_attempt", "pillarbox_stats", "pillarbox_incident", "pillarbox_audit"):
            harness.execute(f"DROP TABLE {table}")

        harness.add("a", "bad", "b")
        wait_until(lambda: (relay.stats.sent, relay.stats.dead) == (3, 1), 30, "all events to be published")

    assert caplog.text.count("events are published without it") == 1
