"""The publisher matches each of RabbitMQ's answers with the right message.

These tests script the answers, because a real broker cannot be made to send them late or in a chosen order.
"""

import json
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
from pika.exceptions import ChannelClosedByBroker
from pika.spec import Basic

from pillarbox.brokers.ordering import OUT_OF_TIME, ChainedBatch
from pillarbox.brokers.publishing import Confirmed, Outcome, Rejected, Unavailable, Unknown, Withheld
from pillarbox.brokers.rabbitmq.channel import WINDOW_BYTES, ExchangeChannel, ExchangeChecks
from pillarbox.brokers.rabbitmq.errors import ACCESS_REFUSED, NOT_FOUND
from pillarbox.events.destination import Exchange
from pillarbox.events.message import Message
from pillarbox_lab.conformance.publisher_harness import message

ORDERS = Exchange("shop", "orders")
TOO_LARGE = 406


class ScriptedChannel:
    """Has the methods of pika's channel that the publisher uses, and one method for each answer of the broker."""

    def __init__(self, on_open: Callable[[Any], None]) -> None:
        self.is_open = True
        self.sent: list[str] = []  # the event IDs, in the order of their delivery tags
        self._on_open = on_open

    def add_on_close_callback(self, callback: Callable[..., None]) -> None:
        self._on_close = callback

    def add_on_return_callback(self, callback: Callable[..., None]) -> None:
        self._on_return = callback

    def confirm_delivery(self, on_confirm: Callable[[Any], None], callback: Callable[[Any], None]) -> None:
        self._on_confirm = on_confirm
        self._on_ready = callback

    def basic_publish(self, exchange: str, routing_key: str, body: bytes, properties: Any, mandatory: bool) -> None:
        assert mandatory, "the broker would drop an unroutable message without returning it"
        properties.encode()
        self.sent.append(properties.message_id)

    def exchange_declare(self, exchange: str, passive: bool, callback: Callable[[Any], None]) -> None:
        assert passive, "a relay never creates an exchange"

    def close(self) -> None:
        self.is_open = False

    def report_open(self) -> None:
        self._on_open(self)

    def finish_opening(self) -> None:
        self.report_open()
        self._on_ready(None)

    def ack(self, tag: int, *, multiple: bool = False) -> None:
        self._on_confirm(SimpleNamespace(method=Basic.Ack(tag, multiple)))

    def nack(self, tag: int, *, multiple: bool = False) -> None:
        self._on_confirm(SimpleNamespace(method=Basic.Nack(tag, multiple)))

    def return_message(self, event_id: str, routing_key: str = "orders") -> None:
        method = Basic.Return(312, "NO_ROUTE", "shop", routing_key)
        self._on_return(self, method, SimpleNamespace(message_id=event_id), b"")

    def close_with(self, reply_code: int) -> None:
        self.is_open = False
        self._on_close(self, ChannelClosedByBroker(reply_code, "closed"))


class Session:
    """An `ExchangeChannel` and its connection. ``latest`` is the channel that was opened last."""

    def __init__(self) -> None:
        self.is_blocked = False
        self.exchange = ExchangeChannel(self, "shop", may_send=lambda: not self.is_blocked)
        self.latest: ScriptedChannel
        self._is_opening = False

    def channel(self, on_open_callback: Callable[[Any], None]) -> ScriptedChannel:
        self.latest = ScriptedChannel(on_open_callback)
        self._is_opening = True
        return self.latest

    def open_channel(self) -> ScriptedChannel:
        """Let a requested channel finish opening, and return the latest channel."""
        if self._is_opening:
            self._is_opening = False
            self.latest.finish_opening()
        return self.latest

    def begin(self, *messages: Message) -> ChainedBatch:
        batch = ChainedBatch(messages)
        self.exchange.publish(batch, batch.ready()["shop"])
        return batch

    def publish(self, *messages: Message) -> tuple[ChainedBatch, ScriptedChannel]:
        batch = self.begin(*messages)
        return batch, self.open_channel()

    def abandon(self) -> None:
        self.exchange.abandon(sent=Unknown("no confirm"), waiting=Unavailable("not sent"))


@pytest.fixture
def session() -> Session:
    return Session()


def events(names: str) -> list[Message]:
    """Return a message for each event ID. The ID's letter is the key."""
    return [message(ORDERS, event_id=name, key=name[0]) for name in names.split()]


def kinds(batch: ChainedBatch) -> list[type | None]:
    return [None if outcome is None else type(outcome) for outcome in batch.outcomes]


# Confirms


@pytest.mark.parametrize(
    ("answer", "multiple", "expected", "successors"),
    [
        (ScriptedChannel.ack, False, [None, Confirmed, None, None, None], ["b2"]),
        (ScriptedChannel.ack, True, [Confirmed, Confirmed, None, None, None], ["a2", "b2"]),
        (ScriptedChannel.nack, False, [None, Rejected, None, None, Withheld], []),
        (ScriptedChannel.nack, True, [Rejected, Rejected, None, Withheld, Withheld], []),
    ],
)
def test_an_answer_decides_exactly_the_messages_that_it_covers(
    session: Session, answer: Callable[..., None], multiple: bool, expected: list[type | None], successors: list[str]
) -> None:
    batch, channel = session.publish(*events("a1 b1 c1 a2 b2"))

    answer(channel, 2, multiple=multiple)

    assert kinds(batch) == expected
    assert channel.sent == ["a1", "b1", "c1", *successors]


def test_the_tag_zero_covers_all_messages_in_flight_only_with_multiple(session: Session) -> None:
    batch, channel = session.publish(*events("a1 b1 a2"))

    channel.ack(0)
    assert kinds(batch) == [None, None, None]

    channel.ack(0, multiple=True)
    assert kinds(batch) == [Confirmed, Confirmed, None]


def test_a_confirmed_large_message_makes_room_for_the_next_message_and_the_next_batch(session: Session) -> None:
    small, large, successor = events("a1 b1 a2")
    payload = bytes(WINDOW_BYTES)
    _, channel = session.publish(small, large._replace(payload=payload), successor._replace(payload=payload))

    channel.ack(2)
    channel.ack(1)
    assert channel.sent == ["a1", "b1", "a2"]

    channel.ack(3)
    session.publish(*events("c1"))
    assert channel.sent == ["a1", "b1", "a2", "c1"]


def test_nothing_is_sent_before_the_channel_is_in_confirm_mode(session: Session) -> None:
    _, closed = session.publish(*events("a1 b1"))
    closed.close_with(TOO_LARGE)

    session.exchange.send_pending()

    assert session.latest.sent == []
    assert session.open_channel().sent == ["a1"]


@pytest.mark.parametrize("headers", [{"x-delay": "5"}, {"x" * 256: "too long"}], ids=["delayed", "unencodable"])
def test_a_message_that_is_not_written_uses_no_delivery_tag(session: Session, headers: dict[str, str]) -> None:
    refused, *others = events("a1 a2 b1 c1")
    session.publish(*events("z1"))[1].ack(1)
    batch, channel = session.publish(refused._replace(headers=json.dumps(headers)), *others)

    channel.ack(2)

    assert channel.sent == ["z1", "b1", "c1"]
    assert isinstance(batch.outcomes[0], Rejected)
    assert kinds(batch)[1:] == [Withheld, Confirmed, None]


# Returns


@pytest.mark.parametrize("returned", ["a", "b", "c", "ac", "abc"])
def test_one_acknowledgment_for_several_messages_confirms_none_that_was_returned(
    session: Session, returned: str
) -> None:
    batch, channel = session.publish(*events("a1 b1 c1 a2 b2 c2"))

    channel.return_message("not in flight")
    for key in returned:
        channel.return_message(f"{key}1")
    channel.ack(3, multiple=True)

    assert kinds(batch)[:3] == [Rejected if key in returned else Confirmed for key in "abc"]
    assert channel.sent[3:] == [f"{key}2" for key in "abc" if key not in returned]


def test_a_return_is_kept_while_other_messages_are_acknowledged(session: Session) -> None:
    batch, channel = session.publish(*events("a1 b1 c1"))

    channel.return_message("b1")
    channel.return_message("c1")
    for tag in (1, 3, 2):
        channel.ack(tag)

    assert kinds(batch) == [Confirmed, Rejected, Rejected]


@pytest.mark.parametrize("second_key", ["orders", "audit", ""])
def test_each_copy_of_an_event_gets_its_own_return(session: Session, second_key: str) -> None:
    first = message(ORDERS, event_id="a1", key=None)
    batch, channel = session.publish(first, first._replace(routing_key=second_key))

    channel.return_message("a1", second_key)
    if second_key == "orders":
        channel.return_message("a1")
    channel.ack(2, multiple=True)

    assert kinds(batch) == [Rejected if second_key == "orders" else Confirmed, Rejected]


def test_a_message_that_was_waiting_during_an_earlier_return_can_be_returned_too(session: Session) -> None:
    batch, channel = session.publish(*events("a1 b1 c1 a2 b2"))
    session.is_blocked = True
    channel.ack(2, multiple=True)
    channel.return_message("c1")
    session.is_blocked = False
    channel.ack(3)

    channel.return_message("b2")
    channel.ack(5, multiple=True)

    assert kinds(batch) == [Confirmed, Confirmed, Rejected, Confirmed, Rejected]


def test_each_successor_of_one_acknowledgment_can_be_returned_after_an_earlier_return(session: Session) -> None:
    batch, channel = session.publish(*events("a1 b1 c1 b2 c2"))
    channel.return_message("a1")
    channel.ack(3, multiple=True)

    channel.return_message("b2")
    channel.return_message("c2")
    channel.ack(5, multiple=True)

    assert kinds(batch) == [Rejected, Confirmed, Confirmed, Rejected, Rejected]


@pytest.mark.parametrize("retried", ["b1 a1", "c1 d1"])
def test_a_return_is_matched_with_the_current_batch(session: Session, retried: str) -> None:
    _, channel = session.publish(*events("a1 b1"))
    channel.return_message("a1")
    channel.ack(2, multiple=True)
    batch, _ = session.publish(*events(retried))

    channel.return_message(channel.sent[-1])
    channel.ack(4, multiple=True)

    assert kinds(batch) == [Confirmed, Rejected]


# Batches that end early


def test_an_abandoned_batch_tells_returned_sent_and_unsent_messages_apart(session: Session) -> None:
    batch, channel = session.publish(*events("a1 b1 c1 a2 c2"))
    session.is_blocked = True
    channel.ack(1)
    channel.return_message("b1")

    session.abandon()

    assert kinds(batch) == [Confirmed, Rejected, Unknown, Unavailable, Withheld]


@pytest.mark.parametrize(
    "answer_late",
    [
        pytest.param(lambda channel: channel.ack(1), id="ack"),
        pytest.param(lambda channel: channel.return_message("a1"), id="return"),
        pytest.param(lambda channel: channel.close_with(TOO_LARGE), id="close"),
    ],
)
def test_a_late_answer_for_an_abandoned_batch_does_not_affect_the_next_batch(
    session: Session, answer_late: Callable[[ScriptedChannel], None]
) -> None:
    _, abandoned = session.publish(*events("a1"))
    session.abandon()
    batch, channel = session.publish(*events("a1"))

    answer_late(abandoned)
    assert kinds(batch) == [None]

    channel.ack(1)
    assert kinds(batch) == [Confirmed]


def test_a_message_that_has_run_out_of_time_is_not_sent_afterwards(session: Session) -> None:
    batch, channel = session.publish(*events("a1 b1 a2"))
    session.is_blocked = True
    channel.ack(1)
    session.is_blocked = False

    session.exchange.stop_sending(OUT_OF_TIME)
    channel.ack(2)
    session.exchange.send_pending()

    assert batch.outcomes == [Confirmed(), Confirmed(), OUT_OF_TIME]
    assert channel.sent == ["a1", "b1"]


# Channels that the broker closes


def test_unanswered_messages_are_sent_again_singly_until_one_closes_the_channel_alone(session: Session) -> None:
    batch, first = session.publish(*events("a1 b1 c1 d1 e1 b2 c2"))
    first.return_message("a1")
    first.close_with(TOO_LARGE)

    second = session.open_channel()
    assert second.sent == ["b1"]
    second.ack(1)
    assert second.sent == ["b1", "c1"]
    second.close_with(TOO_LARGE)

    third = session.open_channel()
    for tag, event_id in enumerate(["d1", "e1"], start=1):
        third.return_message(event_id)
        third.ack(tag)
    third.ack(3)

    assert third.sent == ["d1", "e1", "b2"]
    assert kinds(batch) == [Rejected, Confirmed, Rejected, Rejected, Rejected, Confirmed, Withheld]


def test_suspects_of_an_abandoned_batch_are_not_sent_with_the_next_batch(session: Session) -> None:
    _, closed = session.publish(*events("a1 b1"))
    closed.close_with(TOO_LARGE)
    session.abandon()

    _, channel = session.publish(*events("c1 c2"))
    channel.ack(1)
    channel.ack(2)

    assert channel.sent == ["c1", "c2"]


def test_a_forbidden_exchange_is_tried_with_only_one_of_the_suspects(session: Session) -> None:
    batch, channel = session.publish(*events("a1 b1 c1 c2"))
    channel.close_with(ACCESS_REFUSED)

    session.open_channel().close_with(ACCESS_REFUSED)

    assert kinds(batch) == [Rejected, Rejected, Rejected, Withheld]


def test_the_last_suspect_is_sent_although_nothing_else_is_waiting(session: Session) -> None:
    batch, closed = session.publish(*events("a1 b1"))
    closed.close_with(TOO_LARGE)

    channel = session.open_channel()
    channel.ack(1)
    channel.ack(2)

    assert kinds(batch) == [Confirmed, Confirmed]


@pytest.mark.parametrize("has_existed", [False, True])
def test_messages_in_flight_may_have_arrived_only_if_their_missing_exchange_has_existed(
    session: Session, has_existed: bool
) -> None:
    if has_existed:
        session.publish(*events("z1"))[1].ack(1)
    batch, channel = session.publish(*events("a1 b1 a2"))

    channel.close_with(NOT_FOUND)

    expected = Unknown if has_existed else Rejected
    assert kinds(batch) == [expected, expected, Withheld]


# Checking an exchange


@pytest.mark.parametrize(("reply_code", "is_usable"), [(ACCESS_REFUSED, True), (NOT_FOUND, False)])
def test_a_newer_batch_gets_the_result_of_the_exchange_check_in_progress(
    session: Session, reply_code: int, is_usable: bool
) -> None:
    """A user who may not check an exchange may still be permitted to publish to it."""
    checks = ExchangeChecks(session)
    older = list[Outcome | None]()
    newer = list[Outcome | None]()
    checks.check("shop", older.append)
    channel = session.latest

    checks.check("shop", newer.append)
    assert session.latest is channel, "a second answer would find no callback, and break the connection"

    channel.report_open()
    channel.close_with(reply_code)
    assert older == []
    assert [outcome is None for outcome in newer] == [is_usable]
