"""A key stays in order after each kind of failure, on each path by which an event reaches the broker."""

from collections.abc import Callable

import pytest

from pillarbox.brokers.publishing import Outcome, Rejected, Unavailable, Unknown
from pillarbox.events.message import Message
from tests.support.relay.parts import KEY, NEIGHBOR, RETRY_DELAY, SECOND_PARTITION_KEY, RelayParts

INVALID = Rejected("invalid", certain=True)
MISSING_TOPIC = Rejected("missing topic", scope="destination", certain=True)
FAILURES = [
    INVALID,
    MISSING_TOPIC,
    Rejected("busy"),
    Rejected("no queue", scope="route", cause="unroutable"),
    Unavailable("no leader", scope="destination", certain=True),
    Unavailable("error", scope="destination"),
    Unknown("no answer", scope="event"),
]


def fail_event(row_id: int, failure: Outcome) -> Callable[[Message], Outcome | None]:
    return lambda message: failure if (int(message.payload), message.destination) == (row_id, "orders") else None


def replay_dead_letters(relay: RelayParts) -> None:
    for (row_id, destination_no), state in relay.outbox.states().items():
        if state == "DEAD":
            relay.outbox.replay(row_id, destination_no)


def work_until_all_are_sent(relay: RelayParts) -> None:
    relay.publisher.answer = None
    replay_dead_letters(relay)
    for _ in range(4):
        relay.work(RETRY_DELAY)

    assert set(relay.list_states()) == {"SENT"}
    assert not relay.outbox.tables.holds
    assert relay.partitions.count_holds() == 0


@pytest.mark.parametrize("failure", FAILURES, ids=lambda failure: failure.reason)
@pytest.mark.parametrize("failing_id", [1, 2, 3], ids=["first", "middle", "last"])
@pytest.mark.parametrize(
    "earlier_failure", [None, Rejected("busy"), INVALID, MISSING_TOPIC], ids=["new", "retried", "replayed", "outage"]
)
def test_later_events_wait_for_a_failed_event(
    relay: RelayParts, earlier_failure: Outcome | None, failing_id: int, failure: Outcome
) -> None:
    relay.add(KEY, KEY, KEY)
    if earlier_failure:
        relay.publisher.answer = fail_event(1, earlier_failure)
        relay.work()
        replay_dead_letters(relay)

    relay.publisher.answer = fail_event(failing_id, failure)
    relay.add(NEIGHBOR, SECOND_PARTITION_KEY)
    relay.work(RETRY_DELAY)

    relay.add(KEY)
    relay.work()
    relay.restart()
    relay.add(KEY)
    relay.work()
    assert max(relay.list_published(), default=0) <= failing_id
    assert relay.outbox.states()[failing_id, 0] != "SENT"

    work_until_all_are_sent(relay)
    published = relay.list_published()
    assert published == sorted(published)
    assert set(published) == {1, 2, 3, 6, 7}


@pytest.mark.parametrize("failure", FAILURES, ids=lambda failure: failure.reason)
@pytest.mark.parametrize("restarts", [False, True])
def test_each_key_and_destination_that_fails_in_one_batch_is_held(
    relay: RelayParts, restarts: bool, failure: Outcome
) -> None:
    keys = [KEY, NEIGHBOR, SECOND_PARTITION_KEY]
    relay.add(*keys, also_to=["audit"])
    relay.publisher.answer = lambda _: failure
    relay.work()
    if restarts:
        relay.restart()

    relay.publisher.answer = None
    relay.add(*keys, also_to=["audit"])
    relay.work()

    assert relay.list_states()[6:] == ["HELD"] * 6
    work_until_all_are_sent(relay)


@pytest.mark.parametrize("limit", [1, 2, 100])
@pytest.mark.parametrize("failure", [INVALID, MISSING_TOPIC, Rejected("busy")], ids=lambda failure: failure.reason)
def test_new_events_do_not_overtake_a_backlog_that_takes_several_batches(
    relay: RelayParts, failure: Outcome, limit: int
) -> None:
    relay.publisher.answer = fail_event(1, failure)
    row_ids = relay.add(*[KEY] * 6)
    relay.work()

    relay.publisher.answer = None
    replay_dead_letters(relay)
    row_ids += relay.add(*[KEY] * 3)
    relay.work(RETRY_DELAY, limit)
    work_until_all_are_sent(relay)

    assert relay.list_published() == row_ids


@pytest.mark.parametrize("failure", [INVALID, MISSING_TOPIC, Rejected("busy")], ids=lambda failure: failure.reason)
def test_held_key_continues_with_its_payloads_on_another_destination(relay: RelayParts, failure: Outcome) -> None:
    relay.publisher.answer = fail_event(1, failure)
    for _ in range(3):
        relay.add(KEY, also_to=["audit"])
        relay.work()

    assert relay.list_published(destination="audit") == [1, 2, 3]
    assert relay.list_published() == []

    work_until_all_are_sent(relay)
    assert relay.list_published() == [1, 2, 3]


@pytest.mark.parametrize("outage", [Unavailable("down"), Unknown("connection lost")], ids=lambda outage: outage.reason)
@pytest.mark.parametrize("earlier_failure", [None, INVALID, MISSING_TOPIC], ids=["new", "replayed", "outage"])
def test_broker_outage_in_the_middle_of_a_batch_keeps_the_rest_in_order(
    relay: RelayParts, earlier_failure: Outcome | None, outage: Outcome
) -> None:
    row_ids = relay.add(*[KEY] * 4)
    if earlier_failure:
        relay.publisher.answer = fail_event(1, earlier_failure)
        relay.work()
        replay_dead_letters(relay)

    outages = {b"3": outage}
    relay.publisher.answer = lambda message: outages.pop(message.payload, None)
    row_ids += relay.add(KEY)
    for _ in range(3):
        relay.work(RETRY_DELAY)

    assert sorted(set(relay.list_published())) == row_ids
    assert relay.list_published() == sorted(relay.list_published())
    assert set(relay.list_states()) == {"SENT"}
