"""The pieces of NATS that decide without a server: headers, subjects, URLs, the queue of messages, verdicts, names."""

import re
from collections import Counter

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from pillarbox.brokers.nats.dead_letters import fit_and_escape_headers
from pillarbox.brokers.nats.durables import NatsDelivery, UnackedMessages
from pillarbox.brokers.nats.errors import classify_ack
from pillarbox.brokers.nats.headers import encoded_size, escape_headers, parse_header_block, unescape_headers
from pillarbox.brokers.nats.url import (
    dead_letter_subject,
    durable_name,
    parse_nats_url,
    publish_subject_error,
    retry_subject,
    subject_matches,
)
from pillarbox.brokers.ordering import QueuedBatch, QueuedMessage, SendQueue
from pillarbox.brokers.publishing import Confirmed, Rejected, Unavailable, Unknown, Withheld
from pillarbox.brokers.registry import may_reach
from pillarbox.errors import InvalidUrlError
from pillarbox.events.destination import Topic
from pillarbox_lab.conformance.publisher_harness import messages

THERE = Topic("there")
text = st.text(st.characters(exclude_categories=["Cs"]), max_size=20)


# Headers --------------------------------------------------------------------------------------------------------------


@settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(st.lists(st.tuples(text.filter(bool), text), max_size=5, unique_by=lambda header: header[0]))
def test_whatever_headers_there_are_come_out_as_they_went_in(headers: list[tuple[str, str]]) -> None:
    wire = escape_headers(headers)
    block = b"NATS/1.0\r\n" + b"".join(f"{name}: {value}\r\n".encode() for name, value in wire.items()) + b"\r\n"
    assert len(block) == encoded_size(wire)
    assert unescape_headers(parse_header_block(block)) == dict(headers)
    assert not [name for name in wire if name.lower().startswith("nats-")]
    assert all(re.fullmatch(r"[!-9;-~]+", name) for name in wire)


def test_plain_headers_travel_as_they_are_and_the_servers_own_are_not_ours() -> None:
    plain = [("id", "7"), ("trace", "ünï-☃"), ("empty", "")]
    assert escape_headers(plain) == dict(plain)
    assert unescape_headers({"id": "7", "Nats-Msg-Id": "7:orders", "Nats-Stream": "ORDERS"}) == {"id": "7"}
    assert unescape_headers(None) == {}
    assert unescape_headers({"a%20b": "c%20d"}) == {"a%20b": "c%20d"}  # of a foreign message, which escaped nothing


# Subjects -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("pattern", "subject", "taken"),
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
def test_a_pattern_takes_what_the_server_would_give_it(pattern: str, subject: str, taken: bool) -> None:
    assert subject_matches(pattern, subject) is taken


@pytest.mark.parametrize("subject", ["", "$SYS.x", "a b", "a\tb", "a\n", "a..b", ".a", "a.", "*", "a.>", "x" * 1_001])
def test_what_is_no_subject_is_told(subject: str) -> None:
    assert publish_subject_error(subject)


def test_a_consumer_knows_which_subjects_surely_do_not_reach_it() -> None:
    assert may_reach("nats://h", "orders.created", ["orders.*"])
    assert may_reach("nats://h", "orders", ["orders.created"])  # the rest may be the routing key
    assert not may_reach("nats://h", "payments", ["orders.>"])
    assert may_reach("amqp://h", "anything", ["queue"])
    assert not may_reach("kafka://h", "orders.created", ["orders.*"])


@pytest.mark.parametrize("source", ["orders", "orders.eu", "orders.*.paid", "a%b.>", "ü.☃"])
def test_a_consumers_own_names_are_allowed_at_the_server_and_no_two_are_the_same(source: str) -> None:
    for subject in (dead_letter_subject(source, "stock.v2"), retry_subject(source, "stock.v2")):
        assert publish_subject_error(subject) is None
    assert not {".", "*", ">", "/", " "} & set(durable_name("stock.v2", source))
    assert durable_name("a.b", source) != durable_name("a%2Eb", source)
    assert len({dead_letter_subject(one, "c") for one in (source, "orders.%2A", "x")}) == 3


# URLs -----------------------------------------------------------------------------------------------------------------


def test_a_url_names_servers_a_user_and_a_stream() -> None:
    url = parse_nats_url("nats://re%40lay:p%2Fw@a,b:5222,[::1]:6222?stream=ORDERS&deduplicate=no")
    assert url.hosts == (("a", 4222), ("b", 5222), ("::1", 6222))
    assert (url.user, url.password, url.token, url.stream, url.deduplicate) == ("re@lay", "p/w", None, "ORDERS", False)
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
def test_a_url_that_cannot_be_meant_is_refused(url: str) -> None:
    with pytest.raises(InvalidUrlError, match="PB-002"):
        parse_nats_url(url)


# Verdicts -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("error", "kind"),
    [
        ({"code": 400, "err_code": 10054, "description": "message size exceeds maximum allowed"}, Rejected),
        ({"code": 400, "err_code": 10060, "description": "expected stream does not match"}, Rejected),
        ({"code": 503, "err_code": 10077, "description": "maximum messages exceeded"}, Unavailable),
        ({"code": 503, "err_code": 10008, "description": "JetStream system temporarily unavailable"}, Unavailable),
        ({"code": 400, "err_code": 10002, "description": "resource limits exceeded for account"}, Unavailable),
        ({"code": 409, "err_code": 10158, "description": "message id is being processed"}, Unknown),
        ({}, Rejected),
    ],
)
def test_each_refusal_has_its_class(error: dict[str, object], kind: type) -> None:
    outcome = classify_ack({"error": error}, "orders")
    assert type(outcome) is kind
    assert getattr(outcome, "permanent", False) is (error.get("err_code") == 10054)


def test_an_answer_that_is_no_acknowledgement_confirms_nothing() -> None:
    assert isinstance(classify_ack({}, "orders"), Unknown)
    assert isinstance(classify_ack({"error": "?"}, "orders"), Unknown)


# The queue ------------------------------------------------------------------------------------------------------------


def sent(queue: SendQueue) -> list[QueuedMessage]:
    return list(iter(queue.next_message, None))


def test_of_each_key_one_is_under_way_and_the_next_call_stands_behind_it() -> None:
    queue, first, second = SendQueue(), *(QueuedBatch(messages(THERE, 6, keys=3)) for _ in range(2))
    queue.begin(first)
    queue.begin(second)
    under_way = sent(queue)
    assert [head.position for head in under_way] == [0, 1, 2]
    for _ in range(3):
        for head in under_way:
            queue.confirm(head, Confirmed(None, 1))
        under_way = sent(queue)
        assert len(under_way) == 3
    assert first.done.is_set()
    assert not second.done.is_set()
    for head in under_way:
        queue.confirm(head, Confirmed(None, 1))
    assert second.done.is_set()


def test_a_failure_takes_its_key_along_in_all_calls_that_do_not_know_of_it_yet() -> None:
    queue = SendQueue()
    batches = [QueuedBatch(messages(THERE, 4, keys=2)) for _ in range(3)]
    queue.begin(batches[0])
    queue.begin(batches[1])
    bad, good = sent(queue)
    queue.fail(bad, Rejected("no", permanent=True))
    queue.begin(batches[2])  # the first call has not ended: its caller cannot know
    assert [type(one) for one in batches[0].outcomes] == [Rejected, type(None), Withheld, type(None)]
    for batch in batches[1:]:
        assert [type(one) for one in batch.outcomes] == [Withheld, type(None), Withheld, type(None)]
    while good is not None:
        queue.confirm(good, Confirmed(None, 1))
        good = queue.next_message()  # type: ignore[assignment]
    assert all(batch.done.is_set() for batch in batches)
    assert bad.message.event_id in str(batches[2].outcomes[0])


def test_when_time_is_over_what_was_not_sent_says_so_and_what_is_under_way_is_waited_for() -> None:
    queue, first, second = SendQueue(), *(QueuedBatch(messages(THERE, 4, keys=1)) for _ in range(2))
    queue.begin(first)
    queue.begin(second)
    (head,) = sent(queue)
    queue.stop_sending(first)
    assert Counter(type(one) for one in first.outcomes) == {type(None): 1, Withheld: 3}
    assert {type(one) for one in second.outcomes} == {Withheld}
    queue.confirm(head, Confirmed(None, 1))
    assert first.done.is_set()
    assert second.done.is_set()
    assert queue.next_message() is None


def test_the_rest_of_a_call_fails_by_what_became_of_it() -> None:
    queue, batch = SendQueue(), QueuedBatch(messages(THERE, 6, keys=3))
    queue.begin(batch)
    head = queue.next_message()
    assert head is not None
    queue.fail(head, Unknown("?", destination_healthy=False))
    queue.fail_remaining(batch, Unavailable("!"))
    assert [type(one) for one in batch.outcomes] == [Unknown, Unavailable, Unavailable, Withheld, Withheld, Withheld]
    assert batch.done.is_set()
    queue.begin(again := QueuedBatch(batch.messages))
    assert len(sent(queue)) == 3
    assert not again.done.is_set()


@settings(deadline=None)
@given(st.data())
def test_whatever_happens_nothing_of_a_key_is_confirmed_behind_what_is_not(data: st.DataObject) -> None:
    queue, batches, under_way = SendQueue(), [], list[QueuedMessage]()
    arrived: list[QueuedMessage] = []
    for _ in range(data.draw(st.integers(1, 4))):
        batches.append(QueuedBatch(messages(THERE, data.draw(st.integers(1, 12)), keys=3)))
        queue.begin(batches[-1])
        for _ in range(data.draw(st.integers(0, 12))):
            if (head := queue.next_message()) is not None:
                under_way.append(head)
            if not under_way:
                break
            head = under_way.pop(data.draw(st.integers(0, len(under_way) - 1)))
            if data.draw(st.integers(0, 4)):
                queue.confirm(head, Confirmed(None, 1))
                arrived.append(head)
            else:
                queue.fail(head, Unknown("?", destination_healthy=False))
    for batch in batches:
        queue.fail_remaining(batch, Unavailable("!"))
    assert all(batch.done.is_set() and batch.pending == 0 for batch in batches)
    known = 0  # what a caller knows of, it sends again: calls that ended before another began
    for key in {head.message.key for head in arrived}:
        for batch in batches[known:]:
            outcomes = [one for one, m in zip(batch.outcomes, batch.messages, strict=True) if m.key == key]
            kinds = [isinstance(one, Confirmed) for one in outcomes]
            assert kinds == sorted(kinds, reverse=True)


# Holding and copies ---------------------------------------------------------------------------------------------------


def test_what_the_server_did_not_hear_of_in_time_is_not_held_any_more() -> None:
    now = [0.0]
    unfinished, one, two = (
        UnackedMessages(lambda: now[0]),
        NatsDelivery("S", "d", 2, "r2"),
        NatsDelivery("S", "d", 1, "r1"),
    )
    unfinished.add(one, 10.0)
    unfinished.add(two, 10.0)
    now[0] = 6.0
    unfinished.extend([one], since=5.0)
    now[0] = 11.0
    assert (unfinished.owns(one), unfinished.owns(two)) == (True, False)
    assert (unfinished.snapshot(), len(unfinished)) == ([one], 1)
    unfinished.release(one)
    assert not unfinished.owns(one)


def test_headers_that_find_no_room_in_a_copy_are_left_out_and_named() -> None:
    headers, added = {"small": "s", "large": "x" * 500}, {"retryAttempts": "1", "retryReason": "y" * 300}
    assert set(fit_and_escape_headers(headers, added, 2_000)) == {*headers, *added}
    assert set(fit_and_escape_headers(headers, added, 600)) == {*headers, "retryAttempts"}
    assert fit_and_escape_headers(headers, added, 300) == {
        "small": "s",
        "retryAttempts": "1",
        "deadLetterLeftOut": "large",
    }
