"""NATS logic that needs no server: headers, subjects, URLs, error classification and the send queue."""

import re
from collections import Counter

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from pillarbox.brokers.nats.durables import NatsDelivery, UnackedMessages
from pillarbox.brokers.nats.errors import classify_ack
from pillarbox.brokers.nats.headers import encoded_size, escape_headers, parse_header_block, unescape_headers
from pillarbox.brokers.nats.url import (
    durable_name,
    parse_nats_url,
    publish_subject_error,
    subject_matches,
)
from pillarbox.brokers.ordering import QueuedBatch, QueuedMessage, SendQueue
from pillarbox.brokers.publishing import Confirmed, Rejected, Unavailable, Unknown, Withheld
from pillarbox.brokers.registry import get_adapter
from pillarbox.errors import InvalidUrlError
from pillarbox.events.destination import Topic
from pillarbox_lab.conformance.publisher_harness import messages

TOPIC = Topic("there")
text = st.text(st.characters(exclude_categories=["Cs"]), max_size=20)


# Headers --------------------------------------------------------------------------------------------------------------


@settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(st.lists(st.tuples(text.filter(bool), text), max_size=5, unique_by=lambda header: header[0]))
def test_any_headers_survive_a_round_trip(headers: list[tuple[str, str]]) -> None:
    wire = escape_headers(headers)
    block = b"NATS/1.0\r\n" + b"".join(f"{name}: {value}\r\n".encode() for name, value in wire.items()) + b"\r\n"
    assert len(block) == encoded_size(wire)
    assert unescape_headers(parse_header_block(block)) == dict(headers)
    assert not [name for name in wire if name.lower().startswith("nats-")]
    assert all(re.fullmatch(r"[!-9;-~]+", name) for name in wire)


def test_plain_headers_are_unchanged_and_server_headers_are_removed() -> None:
    plain = [("id", "7"), ("trace", "ünï-☃"), ("empty", "")]
    assert escape_headers(plain) == dict(plain)
    assert unescape_headers({"id": "7", "Nats-Msg-Id": "7:orders", "Nats-Stream": "ORDERS"}) == {"id": "7"}
    assert unescape_headers(None) == {}
    assert unescape_headers({"a%20b": "c%20d"}) == {"a%20b": "c%20d"}  # Other producers do not escape headers.


# Subjects -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("pattern", "subject", "matches"),
    [
        ("a", "a", True),
        ("a", "a.b", False),
        ("a.*", "a.b", True),
        ("a.*", "a", False),
        ("a.*", "a.b.c", False),
        ("*.b", "a.b", True),
        ("a.>", "a.b.c", True),
        ("a.>", "a", False),
        (">", "a", True),
    ],
)
def test_subject_patterns_match_as_on_the_server(pattern: str, subject: str, matches: bool) -> None:
    assert subject_matches(pattern, subject) is matches


@pytest.mark.parametrize("subject", ["", "$SYS.x", "a b", "a\tb", "a\n", "a..b", ".a", "a.", "*", "a.>", "x" * 1_001])
def test_invalid_subject_is_detected(subject: str) -> None:
    assert publish_subject_error(subject)


def may_reach(url: str, destination: str, sources: list[str]) -> bool:
    return any(get_adapter(url.partition(":")[0]).may_route(destination, source) for source in sources)


def test_may_reach_rules_out_subjects_that_cannot_match() -> None:
    assert may_reach("nats://h", "orders.created", ["orders.*"])
    assert may_reach("nats://h", "orders", ["orders.created"])  # the rest may be the routing key
    assert may_reach("nats://h", "orders", ["*.created"])
    assert may_reach("nats://h", "eu.orders", ["*.orders.>"])
    assert may_reach("nats://h", "eu.orders", [">"])
    assert not may_reach("nats://h", "eu.orders", ["*.payments.>"])
    assert not may_reach("nats://h", "eu.orders", ["*"])
    assert not may_reach("nats://h", "payments", ["orders.>"])
    assert may_reach("amqp://h", "anything", ["queue:invoices"])
    assert not may_reach("amqp://h", "anything", ["invoices"])
    assert not may_reach("kafka://h", "orders.created", ["orders.*"])


@pytest.mark.parametrize("source", ["orders", "orders.eu", "orders.*.paid", "a%b.>", "ü.☃"])
def test_durable_names_are_valid_and_distinct(source: str) -> None:
    assert not {".", "*", ">", "/", " "} & set(durable_name("stock.v2", source))
    assert durable_name("a.b", source) != durable_name("a%2Eb", source)


# URLs -----------------------------------------------------------------------------------------------------------------


def test_a_url_names_servers_a_user_and_a_stream() -> None:
    url = parse_nats_url("nats://re%40lay:p%2Fw@a,b:5222,[::1]:6222?stream=ORDERS&deduplicate=yes")
    assert url.hosts == (("a", 4222), ("b", 5222), ("::1", 6222))
    assert (url.user, url.password, url.token, url.stream, url.deduplicate) == ("re@lay", "p/w", None, "ORDERS", True)
    assert [url.address(n) for n in range(4)] == [
        "nats://a:4222",
        "nats://b:5222",
        "nats://[::1]:6222",
        "nats://a:4222",
    ]
    assert "p/w" not in url.redacted
    assert parse_nats_url("nats://t0ken@a").token == "t0ken"
    assert parse_nats_url("nats://a").tls is None
    assert parse_nats_url("nats://a?verify=no").tls is not None


@pytest.mark.parametrize(
    "url",
    [
        "nats://",
        "nats://a/path",
        "nats://a?streem=x",
        "nats://a?stream=a.b",
        "nats://a?tls=maybe",
        "nats://a?ca=/nowhere",
    ],
)
def test_invalid_url_is_refused(url: str) -> None:
    with pytest.raises(InvalidUrlError, match="PB-002"):
        parse_nats_url(url)


# Error classification -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("error", "kind"),
    [
        ({"code": 400, "err_code": 10054, "description": "message size exceeds maximum allowed"}, Rejected),
        ({"code": 400, "err_code": 10060, "description": "expected stream does not match"}, Rejected),
        ({"code": 503, "err_code": 10077, "description": "maximum messages exceeded"}, Unavailable),
        ({"code": 503, "err_code": 10008, "description": "JetStream system temporarily unavailable"}, Unavailable),
        ({"code": 400, "err_code": 10002, "description": "resource limits exceeded for account"}, Unavailable),
        ({"code": 409, "err_code": 10158, "description": "message id is being processed"}, Unknown),
        ({"code": 429, "err_code": 10167, "description": "too many requests"}, Unavailable),
        ({}, Rejected),
    ],
)
def test_each_server_error_maps_to_its_outcome(error: dict[str, object], kind: type) -> None:
    outcome = classify_ack({"error": error}, "orders")
    assert type(outcome) is kind
    assert ((outcome.scope, outcome.certain) == ("event", True)) is (error.get("err_code") == 10054)


def test_malformed_acknowledgment_is_unknown() -> None:
    assert isinstance(classify_ack({}, "orders"), Unknown)
    assert isinstance(classify_ack({"error": "?"}, "orders"), Unknown)


# The queue ------------------------------------------------------------------------------------------------------------


def sent(queue: SendQueue) -> list[QueuedMessage]:
    return list(iter(queue.next_message, None))


def test_each_key_has_one_message_in_flight_across_batches() -> None:
    queue, first, second = SendQueue(), *(QueuedBatch(messages(TOPIC, 6, keys=3)) for _ in range(2))
    queue.begin(first)
    queue.begin(second)
    in_flight = sent(queue)
    assert [head.position for head in in_flight] == [0, 1, 2]
    for _ in range(3):
        for head in in_flight:
            queue.confirm(head, Confirmed(None, 1))
        in_flight = sent(queue)
        assert len(in_flight) == 3
    assert first.done.is_set()
    assert not second.done.is_set()
    for head in in_flight:
        queue.confirm(head, Confirmed(None, 1))
    assert second.done.is_set()


def test_failure_withholds_its_key_in_all_overlapping_batches() -> None:
    queue = SendQueue()
    batches = [QueuedBatch(messages(TOPIC, 4, keys=2)) for _ in range(3)]
    queue.begin(batches[0])
    queue.begin(batches[1])
    bad, good = sent(queue)
    queue.fail(bad, Rejected("no", scope="event", certain=True))
    queue.begin(batches[2])  # The first batch is still in flight, so its caller has not seen the failure.
    assert [type(outcome) for outcome in batches[0].outcomes] == [Rejected, type(None), Withheld, type(None)]
    for batch in batches[1:]:
        assert [type(outcome) for outcome in batch.outcomes] == [Withheld, type(None), Withheld, type(None)]
    while good is not None:
        queue.confirm(good, Confirmed(None, 1))
        good = queue.next_message()  # type: ignore[assignment]
    assert all(batch.done.is_set() for batch in batches)
    assert bad.message.event_id in str(batches[2].outcomes[0])


def test_stop_sending_withholds_unsent_messages_and_waits_for_those_in_flight() -> None:
    queue, first, second = SendQueue(), *(QueuedBatch(messages(TOPIC, 4, keys=1)) for _ in range(2))
    queue.begin(first)
    queue.begin(second)
    (head,) = sent(queue)
    queue.stop_sending(first)
    assert Counter(type(outcome) for outcome in first.outcomes) == {type(None): 1, Withheld: 3}
    assert {type(outcome) for outcome in second.outcomes} == {Withheld}

    third = QueuedBatch(messages(TOPIC, 1, keys=1))
    queue.begin(third)  # The key is withheld, and also has a message in flight.
    assert isinstance(third.outcomes[0], Withheld)

    queue.confirm(head, Confirmed(None, 1))
    assert first.done.is_set()
    assert second.done.is_set()
    assert queue.next_message() is None


@pytest.mark.parametrize("begins_after_the_failure", [False, True])
def test_key_stays_withheld_until_each_batch_that_withholds_it_has_finished(begins_after_the_failure: bool) -> None:
    queue = SendQueue()
    first, second, third = (QueuedBatch(messages(TOPIC, count, keys=2)) for count in (2, 2, 1))
    queue.begin(first)
    bad, good = sent(queue)
    if begins_after_the_failure:
        queue.fail(bad, Rejected("no"))
        queue.begin(second)
    else:
        queue.begin(second)
        queue.fail(bad, Rejected("no"))
    queue.confirm(good, Confirmed())
    assert (first.done.is_set(), second.done.is_set()) == (True, False)

    queue.begin(third)

    assert isinstance(third.outcomes[0], Withheld)
    assert not third.done.is_set(), "batches finish in the order in which they began"


def test_key_that_failed_in_a_later_batch_is_withheld_in_the_next_one() -> None:
    queue = SendQueue()
    other_key, key = messages(TOPIC, 2)
    queue.begin(QueuedBatch([other_key]))
    queue.begin(QueuedBatch([key]))
    _, bad = sent(queue)
    queue.fail(bad, Rejected("no"))

    queue.begin(QueuedBatch([key]))

    assert sent(queue) == []


@pytest.mark.parametrize("late_response", ["confirm", "fail"])
def test_late_response_does_not_affect_the_next_attempt_of_its_key(late_response: str) -> None:
    queue = SendQueue()
    first, second = (QueuedBatch(messages(TOPIC, 2, keys=1)) for _ in range(2))
    queue.begin(first)
    (timed_out,) = sent(queue)
    queue.fail(timed_out, Unknown("no response"))
    queue.begin(second)
    (repeated,) = sent(queue)

    if late_response == "confirm":
        queue.confirm(timed_out, Confirmed())
    else:
        queue.fail(timed_out, Rejected("no"))
    assert sent(queue) == []
    assert isinstance(first.outcomes[0], Unknown)

    queue.confirm(repeated, Confirmed())
    assert sent(queue) == [QueuedMessage(second, 1)]


def test_batch_that_stops_sending_withholds_its_key_only_in_the_later_batches() -> None:
    queue = SendQueue()
    batches = [QueuedBatch(messages(TOPIC, 2, keys=1)) for _ in range(3)]
    for batch in batches:
        queue.begin(batch)

    queue.stop_sending(batches[1])
    while (queued := queue.next_message()) is not None:
        queue.confirm(queued, Confirmed())

    assert [set(map(type, batch.outcomes)) for batch in batches] == [{Confirmed}, {Withheld}, {Withheld}]


def test_ready_message_is_not_sent_after_its_batch_has_stopped_sending() -> None:
    queue, batch = SendQueue(), QueuedBatch(messages(TOPIC, 3, keys=2))
    queue.begin(batch)

    queue.stop_sending(batch)

    assert sent(queue) == []
    assert batch.done.is_set()


def test_unordered_messages_neither_wait_nor_withhold_others() -> None:
    queue, batch = SendQueue(), QueuedBatch(messages(TOPIC, 4, keys=1), unordered=[0, 2])
    queue.begin(batch)
    unordered, ordered, _ = sent(queue)

    queue.fail(unordered, Rejected("no"))
    queue.confirm(ordered, Confirmed())

    assert sent(queue) == [QueuedMessage(batch, 3)]


def test_fail_remaining_fails_the_first_message_of_each_key_and_withholds_the_rest() -> None:
    queue, batch = SendQueue(), QueuedBatch(messages(TOPIC, 6, keys=3))
    queue.begin(batch)
    head = queue.next_message()
    assert head is not None
    queue.fail(head, Unknown("?"))
    queue.fail_remaining(batch, Unavailable("!"))
    assert [type(outcome) for outcome in batch.outcomes] == [
        Unknown,
        Unavailable,
        Unavailable,
        Withheld,
        Withheld,
        Withheld,
    ]
    assert batch.done.is_set()
    queue.begin(again := QueuedBatch(batch.messages))
    assert len(sent(queue)) == 3
    assert not again.done.is_set()


@settings(deadline=None)
@given(st.data())
def test_no_message_is_confirmed_after_an_unconfirmed_one_of_its_key(data: st.DataObject) -> None:
    queue, batches, in_flight = SendQueue(), [], list[QueuedMessage]()
    arrived: list[QueuedMessage] = []
    for _ in range(data.draw(st.integers(1, 4))):
        batches.append(QueuedBatch(messages(TOPIC, data.draw(st.integers(1, 12)), keys=3)))
        queue.begin(batches[-1])
        for _ in range(data.draw(st.integers(0, 12))):
            if (head := queue.next_message()) is not None:
                in_flight.append(head)
            if not in_flight:
                break
            head = in_flight.pop(data.draw(st.integers(0, len(in_flight) - 1)))
            if data.draw(st.integers(0, 4)):
                queue.confirm(head, Confirmed(None, 1))
                arrived.append(head)
            else:
                queue.fail(head, Unknown("?"))
    for batch in batches:
        queue.fail_remaining(batch, Unavailable("!"))
    assert all(batch.done.is_set() and batch.pending == 0 for batch in batches)
    known = 0  # A caller resends failures that it has seen: those of batches that ended before another began.
    for key in {head.message.key for head in arrived}:
        for batch in batches[known:]:
            outcomes = [outcome for outcome, m in zip(batch.outcomes, batch.messages, strict=True) if m.key == key]
            kinds = [isinstance(outcome, Confirmed) for outcome in outcomes]
            assert kinds == sorted(kinds, reverse=True)


# Unacknowledged messages and copies -----------------------------------------------------------------------------------


def test_message_is_no_longer_owned_after_its_ack_deadline() -> None:
    now = [0.0]
    unfinished, first, second = (
        UnackedMessages(lambda: now[0]),
        NatsDelivery("S", "d", 2, "r2"),
        NatsDelivery("S", "d", 1, "r1"),
    )
    unfinished.add(first, 10.0)
    unfinished.add(second, 10.0)
    now[0] = 6.0
    unfinished.extend([first, second], since=5.0)
    now[0] = 11.0
    assert unfinished.prune_and_list() == [second, first]
    unfinished.extend([first], since=11.0)
    now[0] = 16.0
    assert (unfinished.owns(first), unfinished.owns(second)) == (False, False)  # Sequence 2 must not overtake 1.
    assert (len(unfinished), unfinished.expirations) == (0, 1)
