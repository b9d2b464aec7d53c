"""Per-key order on RabbitMQ during queue rejections, exchange deletions and network faults."""

import re
from collections import Counter
from collections.abc import Iterator
from contextlib import closing

import pytest
from sqlalchemy import make_url

from pillarbox.brokers.publishing import Confirmed, Outcome, Rejected, Unavailable, Unknown, Withheld
from pillarbox.events.destination import Exchange, Topic
from pillarbox.events.message import Message
from pillarbox_lab.brokers import open_publisher
from pillarbox_lab.conformance.publisher_harness import message, messages
from pillarbox_lab.conformance.publisher_order import assert_delivered_in_order, assert_key_blocked_at, resend
from tests.support.servers.rabbitmq_broker import QUEUE, RabbitBroker, rabbit_broker
from tests.support.servers.rabbitmq_management import Management


@pytest.fixture
def broker(rabbitmq_url: str) -> Iterator[RabbitBroker]:
    with rabbit_broker(rabbitmq_url) as broker:
        yield broker


# The broker's refusals ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", ["classic", "quorum"])
def test_queue_rejection_does_not_reorder_a_key(broker: RabbitBroker, kind: str) -> None:
    limited = {"x-queue-type": kind, "x-max-length": 25, "x-overflow": "reject-publish"}
    broker.channel.queue_declare("full", durable=True, arguments=limited)
    sent = messages(Exchange("", "full"), 100, keys=4)
    received: list[bytes] = []
    with closing(broker.publisher()) as publisher:
        outcomes = publisher.publish(sent)
        for key in ("k-0", "k-1", "k-2", "k-3"):
            assert first_failure(sent, outcomes, key) == Rejected
        assert not any(
            (outcome.scope, outcome.certain) == ("event", True) for outcome in outcomes if isinstance(outcome, Rejected)
        )
        remaining = [
            outgoing for outgoing, outcome in zip(sent, outcomes, strict=True) if not isinstance(outcome, Confirmed)
        ]
        while remaining:
            received += broker.bodies("full")
            outcomes = publisher.publish(remaining)
            remaining = [
                outgoing
                for outgoing, outcome in zip(remaining, outcomes, strict=True)
                if not isinstance(outcome, Confirmed)
            ]
    received += broker.bodies("full")
    assert len(received) == 100
    for key in range(4):
        assert [int(body) for body in received if int(body) % 4 == key] == list(range(key, 100, 4))


def test_unroutable_message_blocks_only_its_own_key(broker: RabbitBroker) -> None:
    broker.channel.exchange_declare("shop", "topic")
    broker.channel.queue_bind("events", "shop", "thing.*")
    sent = messages(Topic("shop"), 60, keys=3)
    sent[10] = sent[10]._replace(event_type="nobody.listens")
    with closing(broker.publisher()) as publisher:
        outcomes = publisher.publish(sent)
    assert_key_blocked_at(sent, outcomes, 10)
    assert len(broker.bodies()) == 60 - 17


def test_message_that_closes_the_channel_blocks_only_its_own_key(broker: RabbitBroker) -> None:
    broker.channel.exchange_declare("shop", "topic")
    broker.channel.queue_bind("events", "shop", "#")
    sent = messages(Exchange("shop", "order.created"), 200, keys=20)
    sent[43] = sent[43]._replace(routing_key="secret.thing")
    with Management.of(broker.direct).user(may_write_topic=("shop", "^order")) as (user, password):
        url = make_url(broker.url).set(username=user, password=password).render_as_string(hide_password=False)
        with closing(open_publisher(url, timeout=10)) as publisher:
            outcomes = publisher.publish(sent)
            assert_key_blocked_at(sent, outcomes, 43)
            rest = [outgoing for outgoing, outcome in zip(sent, outcomes, strict=True) if isinstance(outcome, Withheld)]
            assert publisher.publish(rest) == [Confirmed()] * 7
    assert_delivered_in_order(sent[:43] + sent[44:], broker.arrived())


def test_deleted_exchange_blocks_only_its_own_keys(broker: RabbitBroker) -> None:
    broker.channel.exchange_declare("shop", "topic")
    broker.channel.queue_bind("events", "shop", "#")
    broker.channel.queue_declare("others", durable=True)
    shop, others = messages(Topic("shop"), 600, keys=3), messages(Exchange("", "others"), 600, keys=3)
    mixed = [outgoing for pair in zip(shop, others, strict=True) for outgoing in pair]
    with closing(broker.publisher()) as publisher:
        assert set(publisher.publish(mixed[:600])) == {Confirmed()}
        broker.channel.exchange_delete("shop")
        outcomes = publisher.publish(mixed[600:])
        assert set(outcomes[1::2]) == {Confirmed()}
        assert not any(isinstance(outcome, Confirmed) for outcome in outcomes[::2])
        for key in ("k-0", "k-1", "k-2"):
            assert first_failure(mixed[600::2], outcomes[::2], key) in (Rejected, Unknown)
        (head, *_rest) = publisher.publish(shop[300:])
        assert isinstance(head, Rejected)
        assert (head.scope, head.certain) == ("destination", True)
        broker.channel.exchange_declare("shop", "topic")
        broker.channel.queue_bind("events", "shop", "#")
        resend(publisher.publish, shop[300:])
    assert_delivered_in_order(shop, broker.arrived())


def test_blocked_connection_fails_the_first_message_of_each_key_and_withholds_the_rest(broker: RabbitBroker) -> None:
    blocked_frame = b"\x01\0\0" + (4 + 14).to_bytes(4, "big") + b"\0\x0a\0\x3c" + b"\x0dlow on memory" + b"\xce"
    with closing(broker.publisher(timeout=3)) as publisher:
        publisher.publish([message(QUEUE)])
        broker.proxy.inject(blocked_frame)
        sent = messages(QUEUE, 40, keys=4)
        outcomes = publisher.publish(sent)
        while any(isinstance(outcome, Confirmed) for outcome in outcomes):  # The Blocked frame has not arrived yet.
            outcomes = publisher.publish(sent)
    assert Counter(map(type, outcomes)) == {Unavailable: 4, Withheld: 36}


def test_key_that_exceeds_the_deadline_continues_in_the_next_call(broker: RabbitBroker) -> None:
    """Running out of time on a long key must not count as an attempt or close the connection."""
    hot = [outgoing._replace(key="hot") for outgoing in messages(QUEUE, 20_000)]
    sent = [*hot, *messages(QUEUE, 50, keys=50)]
    with closing(broker.publisher(timeout=2)) as publisher:
        first = publisher.publish(sent)
        count = sum(isinstance(outcome, Confirmed) for outcome in first[:20_000])
        assert 0 < count < 20_000
        assert [type(outcome) for outcome in first[:20_000]] == [Confirmed] * count + [Withheld] * (20_000 - count)
        assert set(first[20_000:]) == {Confirmed()}
        second = publisher.publish(sent[count : count + 20])
        assert set(second) == {Confirmed()}
    assert_delivered_in_order(sent[: count + 20] + sent[20_000:], broker.arrived())


# The network --------------------------------------------------------------------------------------------------------


def test_a_lost_connection_leaves_one_message_of_each_key_unknown(broker: RabbitBroker) -> None:
    sent = messages(QUEUE, 400, keys=4)
    with closing(broker.publisher(timeout=2)) as publisher:
        publisher.publish([message(QUEUE, key="other")])
        broker.proxy.drop_responses()
        outcomes = publisher.publish(sent)
        assert Counter(map(type, outcomes)) == {Unknown: 4, Withheld: 396}
        assert [type(outcome) for outcome in outcomes[:4]] == [Unknown] * 4
        assert re.search("within 1.9 s|in time", outcomes[0].reason), outcomes[0]
    assert sorted(broker.bodies())[:4] == [b"0", b"1", b"2", b"3"]


def test_ordered_key_has_one_message_in_flight_and_unordered_messages_have_no_such_limit(broker: RabbitBroker) -> None:
    """The responses are dropped, so only the messages that were sent without waiting for a confirm arrive."""
    for unordered, kinds in ([], {Unknown: 1, Withheld: 299}), (range(300), {Unknown: 300}):
        with closing(broker.publisher(timeout=2)) as publisher:
            publisher.publish([message(QUEUE)])
            broker.bodies()
            broker.proxy.drop_responses()
            outcomes = publisher.publish(messages(QUEUE, 300, keys=1), unordered)
            assert Counter(map(type, outcomes)) == kinds
            assert len(broker.bodies()) == kinds[Unknown]
            broker.proxy.heal()


# Helpers ------------------------------------------------------------------------------------------------------------


def first_failure(sent: list[Message], outcomes: list[Outcome], key: str) -> type[Outcome]:
    """Assert that a key has confirmed messages, one failure, and then withheld messages. Return the failure's type."""
    kinds = [type(outcome) for outgoing, outcome in zip(sent, outcomes, strict=True) if outgoing.key == key]
    index = next(position for position, kind in enumerate(kinds) if kind is not Confirmed)
    assert set(kinds[index + 1 :]) <= {Withheld}, kinds
    return kinds[index]
