"""RabbitMQ exchanges and queues: the relay checks them before publishing, and never creates them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import pika
import pytest
from sqlalchemy import NullPool, create_engine, make_url

from pillarbox import Event, Outbox, install, relay_for
from pillarbox.brokers.publishing import Confirmed, Rejected, Unavailable, Withheld
from pillarbox.brokers.rabbitmq.inspection import DestinationInfo, inspect
from pillarbox.brokers.rabbitmq.url import parse_rabbitmq_url
from pillarbox.errors import AccessDeniedError, BrokerUnavailableError, InvalidUrlError
from pillarbox.events.destination import Destination, Exchange, Topic
from pillarbox_lab.brokers import open_publisher
from pillarbox_lab.conformance.publisher_harness import message, messages
from tests.support.servers.rabbitmq_broker import QUEUE, RabbitBroker, rabbit_broker
from tests.support.servers.rabbitmq_management import Management, with_api

QUORUM = {"x-queue-type": "quorum"}


@pytest.fixture
def broker(rabbitmq_url: str) -> Iterator[RabbitBroker]:
    with rabbit_broker(rabbitmq_url) as broker:
        yield broker


# Checking -----------------------------------------------------------------------------------------------------------


def test_missing_exchange_is_detected_before_sending_and_is_not_declared(broker: RabbitBroker) -> None:
    with closing(broker.publisher()) as publisher:
        publisher.publish([message(QUEUE)])
        before = broker.proxy.sent
        (outcome,) = publisher.publish([message(Topic("shop"), payload=b"x" * 100_000)])
        assert broker.proxy.sent - before < 1_000
        assert isinstance(outcome, Rejected)
        assert (outcome.scope, outcome.certain) == ("destination", True)
        assert not exists(broker, "shop")
        broker.channel.exchange_declare("shop", "fanout")
        broker.channel.queue_bind("events", "shop")
        assert publisher.publish([message(Topic("shop"))]) == [Confirmed()]


def test_event_with_a_delay_header_becomes_a_dead_letter_and_is_not_sent(broker: RabbitBroker, sqlite_url: str) -> None:
    """With the delayed message plugin, each retry would deliver another copy."""
    install(sqlite_url)
    engine = create_engine(sqlite_url, poolclass=NullPool)
    with engine.begin() as connection:
        for number in range(100):  # This many rejections by the broker would count as an outage of the queue.
            reminder = Event({}, type="reminder.due", key=str(number), headers={"x-delay": "1000"})
            Outbox().add(connection, reminder, to=QUEUE)
    relay_for(sqlite_url, broker.url).run(until_empty=True)

    with engine.begin() as connection:
        Outbox().add(connection, Event({}, type="order.placed", key="other"), to=QUEUE)
    relay_for(sqlite_url, broker.url).run(until_empty=True)

    assert broker.channel.queue_declare("events", passive=True).method.message_count == 1
    with engine.connect() as connection:
        state, error = connection.exec_driver_sql("SELECT DISTINCT state, error FROM pillarbox_parked").one()
    assert (state, "available_at" in error) == ("DEAD", True)


def test_write_permission_is_enough_to_publish(broker: RabbitBroker) -> None:
    """Checking requires only access to the virtual host."""
    broker.channel.exchange_declare("shop", "fanout")
    broker.channel.queue_bind("events", "shop")
    management = Management.of(broker.direct)
    with management.user(may_write_topic=("shop", ".*"), configure="^$", read="^$") as (user, password):
        url = make_url(broker.url).set(username=user, password=password).render_as_string(hide_password=False)
        with closing(open_publisher(url, timeout=5)) as publisher:
            existing, absent = publisher.publish([message(Topic("shop")), message(Topic("nowhere"))])
    assert existing == Confirmed()
    assert isinstance(absent, Rejected)
    assert (absent.scope, absent.certain) != ("event", True)
    assert "no exchange" in absent.reason


def test_connection_lost_during_the_exchange_check_makes_messages_unavailable(broker: RabbitBroker) -> None:
    broker.channel.exchange_declare("shop", "fanout")
    with closing(broker.publisher(timeout=3)) as publisher:
        publisher.publish([message(QUEUE)])
        broker.proxy.drop_responses()
        outcomes = publisher.publish(messages(Topic("shop"), 5))
        assert {type(outcome) for outcome in outcomes} == {Unavailable}
        broker.proxy.heal()
        broker.channel.queue_bind("events", "shop")
        assert publisher.publish(messages(Topic("shop"), 5)) == [Confirmed()] * 5


@pytest.mark.parametrize("batch_size", [1, 60])
@pytest.mark.parametrize("channel_max", [4, 16])
def test_more_exchanges_than_channels_are_published_to_in_order_without_a_failure(
    broker: RabbitBroker, channel_max: int, batch_size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The client and the broker agree on the lower of their limits.
    monkeypatch.setattr(pika.ConnectionParameters, "DEFAULT_CHANNEL_MAX", channel_max)
    exchanges = [f"shop-{number}" for number in range(20)]
    for exchange in exchanges:
        broker.channel.exchange_declare(exchange, "fanout")
        broker.channel.queue_bind("events", exchange)
    payloads = [b"1", b"2", b"3"]
    unsent = [message(Topic(name), key=name, payload=payload) for payload in payloads for name in exchanges]

    with closing(broker.publisher(timeout=30)) as publisher:
        while batch := unsent[:batch_size]:
            outcomes = publisher.publish(batch)
            assert {type(outcome) for outcome in outcomes} - {Withheld} == {Confirmed}
            withheld = [each for each, outcome in zip(batch, outcomes, strict=True) if isinstance(outcome, Withheld)]
            unsent = withheld + unsent[batch_size:]

    arrived = broker.arrived()
    for exchange in exchanges:
        assert [each.body for each in arrived if each.key == exchange] == payloads


def test_relay_creates_nothing_even_with_the_declare_option(broker: RabbitBroker) -> None:
    with closing(open_publisher(f"{broker.url}?declare=quorum", timeout=10)) as publisher:
        outcomes = publisher.publish([message(Topic("shop")), message(Exchange("", "tasks"))])
    assert [outcome.cause for outcome in outcomes] == ["destination-missing", "unroutable"]
    assert [found.exists for found in inspect_destinations(broker, Topic("shop"), Exchange("", "tasks"))] == [False] * 2


def test_PB_002_unknown_queue_type_is_refused() -> None:
    with pytest.raises(InvalidUrlError, match="declare"):
        parse_rabbitmq_url("amqp://localhost/?declare=mirrored", connect_timeout=1)
    with pytest.raises(InvalidUrlError, match="management"):
        parse_rabbitmq_url("amqp://localhost/?management=localhost:15672", connect_timeout=1)


# Reporting ----------------------------------------------------------------------------------------------------------


def test_each_bound_queue_is_reported_with_its_type(broker: RabbitBroker) -> None:
    channel = broker.channel
    channel.exchange_declare("shop", "topic", durable=True)
    channel.exchange_declare("inner", "fanout", durable=True)
    channel.exchange_bind("inner", "shop", "order.#")
    channel.exchange_bind("shop", "inner")  # This creates a cycle.
    for name, pattern in (("orders", "order.*"), ("all", "#"), ("bills", "bill.*")):
        channel.queue_declare(name, durable=True, arguments=QUORUM)
        channel.queue_bind(name, "shop", pattern)
    channel.queue_declare("copies", durable=True, arguments={"x-queue-type": "stream"})
    channel.queue_bind("copies", "inner")
    bill, any_key, missing, queue = inspect_destinations(
        broker, Exchange("shop", "bill.paid"), Topic("shop"), Topic("nowhere"), Exchange("", "no-queue")
    )
    assert {bound.name: bound.type for bound in bill.queues} == {"all": "quorum", "bills": "quorum"}
    assert {bound.name for bound in any_key.queues} == {"orders", "all", "bills", "copies"}
    assert bill.exists
    assert bill.warnings == ()
    assert (missing.exists, missing.queues, len(missing.warnings)) == (False, (), 1)
    assert (queue.exists, queue.queues, len(queue.warnings)) == (False, (), 1)


@pytest.mark.parametrize(
    ("durable", "arguments", "warning"),
    [
        (False, {}, "not durable"),
        (True, {}, "classic"),
        (True, QUORUM, "one member"),  # this broker has one node
        (True, QUORUM | {"x-max-length": 10}, "drops its oldest"),
        (True, QUORUM | {"x-message-ttl": 1_000}, "after 1000 ms"),
    ],
)
def test_queue_that_can_lose_confirmed_events_gets_a_warning(
    broker: RabbitBroker, durable: bool, arguments: dict[str, object], warning: str
) -> None:
    broker.channel.queue_declare("doubtful", durable=durable, arguments=arguments)
    (info,) = inspect_destinations(broker, Exchange("", "doubtful"))
    assert any(warning in text for text in info.queues[0].warnings)


def test_queue_that_rejects_when_full_gets_no_overflow_warning(broker: RabbitBroker) -> None:
    limited = QUORUM | {"x-max-length": 10, "x-overflow": "reject-publish"}
    broker.channel.queue_declare("limited", durable=True, arguments=limited)
    (info,) = inspect_destinations(broker, Exchange("", "limited"))
    assert not any("oldest" in text for text in info.queues[0].warnings)


@pytest.mark.parametrize(
    ("kind", "argument", "policy", "drops"),
    [
        ("quorum", "reject-publish", "drop-head", True),
        ("quorum", "drop-head", "reject-publish", False),
        ("classic", "reject-publish", "drop-head", False),
    ],
)
def test_overflow_of_a_policy_replaces_the_argument_only_on_a_quorum_queue(
    rabbitmq4_url: str, kind: str, argument: str, policy: str, drops: bool
) -> None:
    with rabbit_broker(rabbitmq4_url) as broker:
        broker.channel.queue_declare("limited", durable=True, arguments={"x-queue-type": kind, "x-overflow": argument})
        Management.of(rabbitmq4_url).set_policy("limited", max_length=5, overflow=policy)
        (info,) = inspect_destinations(broker, Exchange("", "limited"))

    assert any("oldest" in text for text in info.queues[0].warnings) == drops


def test_exchange_that_can_lose_events_gets_a_warning(broker: RabbitBroker) -> None:
    broker.channel.exchange_declare("lost", "fanout")
    broker.channel.exchange_declare("shop", "topic", arguments={"alternate-exchange": "lost"}, auto_delete=True)
    (info,) = inspect_destinations(broker, Topic("shop"))
    for warning in ("not durable", "last binding", "alternate exchange 'lost'", "leads to no queue"):
        assert any(warning in text for text in info.warnings)


def test_a_mirroring_policy_without_a_mirror_gets_a_warning(broker: RabbitBroker) -> None:
    broker.channel.queue_declare("mirrored", durable=True)
    Management.of(broker.direct).set_policy("mirrored", ha_mode="all")
    (info,) = inspect_destinations(broker, Exchange("", "mirrored"))
    assert any("no synchronized mirror" in text for text in info.queues[0].warnings)


def test_alternate_exchange_from_a_policy_gets_a_warning(broker: RabbitBroker) -> None:
    Management.of(broker.direct).set_policy("shop", wait=False, apply_to="exchanges", alternate_exchange="lost")
    broker.channel.exchange_declare("shop", "topic", durable=True)
    (info,) = inspect_destinations(broker, Topic("shop"))
    assert any("alternate exchange 'lost'" in text for text in info.warnings)


def test_PB_005_and_PB_008_unreachable_or_denied_management_api_is_reported(broker: RabbitBroker) -> None:
    with pytest.raises(BrokerUnavailableError, match="rabbitmq_management"):
        inspect(f"{broker.direct}?management=http://127.0.0.1:1", [QUEUE])
    wrong = make_url(broker.direct).set(password="s3cret").render_as_string(hide_password=False)
    with pytest.raises(AccessDeniedError, match="management API") as caught:
        inspect(with_api(wrong), [QUEUE])
    assert "s3cret" not in str(caught.value)


# Helpers ------------------------------------------------------------------------------------------------------------


def inspect_destinations(broker: RabbitBroker, *destinations: Destination) -> list[DestinationInfo]:
    return inspect(with_api(broker.direct), destinations)


def exists(broker: RabbitBroker, exchange: str) -> bool:
    return inspect_destinations(broker, Topic(exchange))[0].exists
