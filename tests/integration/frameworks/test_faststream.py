"""FastStream subscribers with the inbox, on real brokers and on FastStream's test brokers."""

import asyncio
import signal
from contextlib import closing, suppress
from functools import wraps
from importlib import import_module
from itertools import product
from typing import Annotated

import pytest
from faststream import AckPolicy, Context, Depends, FastStream, kafka, nats, rabbit
from faststream.exceptions import AckMessage, RejectMessage
from opentelemetry import trace
from pydantic import BaseModel
from sqlalchemy import NullPool
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, sessionmaker

from pillarbox import Event, Exchange, Outbox, Topic, errors, event_type, relay_for
from pillarbox.events.message import to_headers
from pillarbox.frameworks.faststream import BrokerOutbox, once
from pillarbox_lab.conformance.consumer_harness import make_message
from services.waiting import wait_until
from tests.support.frameworks.workers import installed_engine, log_work, logged_work, worker
from tests.support.programs.faststream_worker import create_subscriber
from tests.support.servers.nats_server import Streams
from tests.support.servers.rabbitmq_broker import declare_durably

pytestmark = pytest.mark.anyio


@event_type("order.placed")
class Order(BaseModel):
    id: int


def create_rabbit_broker():
    return rabbit.RabbitBroker(ack_policy=AckPolicy.NACK_ON_ERROR)


@pytest.fixture
def engine(sqlite_url):
    with installed_engine(sqlite_url) as engine:
        yield engine


@pytest.fixture
def sessions(engine):
    return async_sessionmaker(create_async_engine(engine.url.set(drivername="sqlite+aiosqlite"), poolclass=NullPool))


@pytest.fixture
def source(request, broker_name, broker_url):
    if broker_name == "nats":
        with closing(Streams(broker_url)) as streams:
            yield streams.make()
    elif broker_name == "kafka":
        yield request.getfixturevalue("make_topic")(1)
    else:
        declare_durably(broker_url, "orders")
        yield "orders"


@pytest.mark.parametrize(
    ("broker_name", "client"),
    [
        ("rabbitmq", "rabbit"),
        ("kafka", "kafka"),
        ("nats", "nats"),
        pytest.param("kafka", "confluent", marks=pytest.mark.long),
        pytest.param("rabbitmq4", "rabbit", marks=pytest.mark.long),
    ],
)
@pytest.mark.matrix("once")
def test_a_kill_after_the_commit_and_a_failure_leave_one_effect_each(
    client, broker_url, source, postgres_url, tmp_path
):
    outbox = BrokerOutbox(create_subscriber(client, broker_url, source)[0])
    command = ("-m", "tests.support.programs.faststream_worker", client, postgres_url, broker_url, source)
    with installed_engine(postgres_url) as engine:
        with Session(engine) as session, session.begin():
            for label in ("dies", "fails", "last"):
                outbox.publish(
                    label, source, session=session, key="k", correlation_id="c", headers={"traceparent": "t"}
                )
        relay_for(postgres_url, broker_url).run(until_empty=True)
        with worker(tmp_path, *command) as first:
            assert first.wait(60) == -signal.SIGKILL
        assert logged_work(engine) == ["dies c t"]
        with worker(tmp_path, *command):
            wait_until(lambda: len(logged_work(engine)) >= 3, 60)
        assert logged_work(engine) == ["dies c t", "fails c t", "last c t"]
    delivered = (tmp_path / "delivered").read_text().split()
    assert min(delivered.count("dies"), delivered.count("fails")) >= 2


@pytest.mark.parametrize("broker_name", ["kafka"])
async def test_duplicates_are_removed_from_a_batch(broker_url, source, engine, sessions):
    broker = kafka.KafkaBroker(broker_url.removeprefix("kafka://").split(","), ack_policy=AckPolicy.NACK_ON_ERROR)
    partitions = [kafka.TopicPartition(source, 0)]

    @broker.subscriber(partitions=partitions, group_id=source, auto_offset_reset="earliest", batch=True, max_records=3)
    @once("stock", sessions)
    async def reserve(orders: list[Order], session: AsyncSession):
        await session.execute(log_work([order.id for order in orders]))

    async with broker:
        for n in (1, 1, 2, 2, 1, 2, 4, 1, 3):
            await broker.publish(Order(id=n), source, headers={"id": f"e-{n}"})
        await broker.start()
        await asyncio.to_thread(wait_until, lambda: len(logged_work(engine)) >= 2, 30)
    assert logged_work(engine) == ["[1, 2]", "[4, 3]"]


async def test_a_duplicate_is_not_run_and_publishes_nothing(engine):
    broker = nats.NatsBroker(ack_policy=AckPolicy.NACK_ON_ERROR)
    answers = broker.publisher("answers")

    @answers
    @broker.subscriber("orders")
    @once("stock", sessionmaker(engine))
    def reserve(session: Session, order: Order, factor: int = Depends(lambda: 3)) -> int:
        session.execute(log_work(order.id * factor))
        return order.id

    async with nats.TestNatsBroker(broker):
        await broker.publish(Order(id=2), "orders", headers={"id": "e-1"})
        await reserve.assert_called_once_with(Order(id=2))
        await broker.publish(Order(id=2), "orders", headers={"ce_id": "e-1", "ce_specversion": "1.0"})
        answers.mock.assert_called_once_with(2)
    assert logged_work(engine) == ["6"]


async def test_distinct_ids_from_other_producers_are_each_applied_once(engine):
    broker = create_rabbit_broker()

    @broker.subscriber("orders")
    @once("stock", sessionmaker(engine))
    def reserve(session: Session, order: Order) -> None:
        session.execute(log_work(order.id))

    identities = [{"ce_specversion": "1.0", "ce_id": "1", "ce_source": source} for source in ("/eu", "/us")]
    identities += [{"id": value} for value in ("x" * 200, "x" * 201, bytearray(b"\xe4"), bytearray(b"\xfc"), 0)]
    async with rabbit.TestRabbitBroker(broker):
        for number, headers in [*enumerate(identities)] * 2:
            await broker.publish(Order(id=number), "orders", headers=headers)
        with pytest.raises(errors.DeserializationError, match="not valid UTF-8"):
            await broker.publish(Order(id=9), "orders", headers={"id": "m\ufffdller"})
    assert logged_work(engine) == [str(number) for number in range(len(identities))]


@pytest.mark.parametrize("client", ["kafka", "confluent", "rabbit", "nats"])
async def test_messages_that_share_an_id_differ_by_their_source_type_and_key(engine, client):
    module, name = import_module(f"faststream.{client}"), {"confluent": "Kafka"}.get(client, client.title())
    broker = getattr(module, f"{name}Broker")(ack_policy=AckPolicy.NACK_ON_ERROR)

    @broker.subscriber("orders")
    @broker.subscriber("payments")
    @once("stock", sessionmaker(engine))
    def reserve(session: Session, order: Order) -> None:
        session.execute(log_work(order.id))

    variants = [*product(("orders", "payments"), ("placed", "paid"), (b"\xe4", b"\xfc"))]
    own_headers = dict(to_headers(make_message("orders")))
    async with getattr(module, f"Test{name}Broker")(broker):
        for number, (source, event_type, key) in [*enumerate(variants)] * 2:
            headers = {"id": "1", "eventType": event_type}
            options = {"key": key, "headers": headers} if name == "Kafka" else {"headers": headers | {"key": key.hex()}}
            await broker.publish(Order(id=number), source, **options)
        for source in ("orders", "payments"):
            await broker.publish(Order(id=8), source, headers=own_headers)
    assert logged_work(engine) == [str(number) for number in range(9)]


async def test_messages_without_a_type_differ_by_their_routing_key(engine):
    broker, exchange = create_rabbit_broker(), rabbit.RabbitExchange("shop", type=rabbit.ExchangeType.TOPIC)

    @broker.subscriber(rabbit.RabbitQueue("orders", routing_key="order.*"), exchange)
    @once("stock", sessionmaker(engine))
    def reserve(session: Session, order: Order) -> None:
        session.execute(log_work(order.id))

    async with rabbit.TestRabbitBroker(broker):
        for number, routing_key in [*enumerate(("order.placed", "order.paid"))] * 2:
            await broker.publish(Order(id=number), exchange=exchange, routing_key=routing_key, headers={"id": "7"})
    assert logged_work(engine) == ["0", "1"]


async def test_a_session_injected_by_depends_commits_with_the_inbox_record(engine, sessions):
    broker = create_rabbit_broker()

    async def get_session():
        async with sessions.begin() as session:
            await session.execute(log_work("dependency"))
            yield session

    @broker.subscriber("orders")
    @once("stock")
    async def reserve(order: Order, session: Annotated[AsyncSession, Depends(get_session)]):
        await session.execute(log_work(order.id))

    async with rabbit.TestRabbitBroker(broker):
        for _ in range(2):
            await broker.publish(Order(id=1), "orders", headers={"id": "e-1"})
    assert logged_work(engine) == ["1", "dependency"]


@pytest.mark.parametrize(
    ("policy", "retry_delay", "raised", "outcome"),
    [
        (AckPolicy.NACK_ON_ERROR, 1, KeyError, "NACKED"),
        (AckPolicy.REJECT_ON_ERROR, None, KeyError, "REJECTED"),
        (AckPolicy.NACK_ON_ERROR, 1, RejectMessage, "REJECTED"),
        (AckPolicy.NACK_ON_ERROR, 1, AckMessage, "ACKED"),
        (AckPolicy.MANUAL, 1, KeyError, "NACKED"),
        (AckPolicy.MANUAL, 1, None, "ACKED"),
        (AckPolicy.MANUAL, 1, AckMessage, "ACKED"),
    ],
)
async def test_a_message_is_acknowledged_exactly_when_its_transaction_commits(
    engine, sessions, policy, retry_delay, raised, outcome
):
    broker, seen = create_rabbit_broker(), []

    @broker.subscriber("orders", ack_policy=policy)
    @once("stock", sessions, retry_delay=retry_delay)
    async def reserve(n: int, session: AsyncSession, message=Context()):
        seen.append(message)
        await session.execute(log_work(n))
        if raised:
            raise raised

    async with rabbit.TestRabbitBroker(broker):
        with suppress(KeyError, AckMessage):
            await broker.publish(1, "orders", headers={"id": "e-1"})
    assert (seen[0].committed.name, logged_work(engine)) == (outcome, ["1"] if outcome == "ACKED" else [])


async def test_correlation_id_and_trace_are_propagated(sessions, pillarbox_outbox):
    broker, router = create_rabbit_broker(), rabbit.RabbitRouter(ack_policy=AckPolicy.NACK_ON_ERROR)
    outbox = BrokerOutbox(broker, Outbox(routes={Order: "placed"}))

    @router.subscriber("orders")
    @once("stock", sessions)
    async def reserve(order: Order, session: AsyncSession):
        await outbox.publish(order, session=session)
        with trace.use_span(trace.NonRecordingSpan(trace.SpanContext(1, 2, is_remote=False))):
            await outbox.publish(Event(b"x", type="scan", content_type="a/b"), ["q", Topic("t")], session=session)

    broker.include_router(router)
    FastStream(broker)
    async with rabbit.TestRabbitBroker(broker):
        await broker.publish(Order(id=1), "orders", correlation_id="c", headers={"id": "e-1", "traceparent": "t"})
    routed, in_span = pillarbox_outbox.committed()
    assert (routed.to, routed.headers["correlation_id"], routed.headers["traceparent"]) == ("placed", "c", "t")
    assert in_span.headers["traceparent"] == f"00-{1:032}-{2:016}-00"
    assert in_span.destinations == (Exchange("", "q"), Topic("t"))


async def noop_handler(order: Order, session: AsyncSession): ...


async def test_a_broker_that_acknowledges_first_does_not_start(sessions, kafka_url):
    broker = kafka.KafkaBroker(kafka_url.removeprefix("kafka://").split(","))
    broker.subscriber("orders", group_id="stock")(once("stock", sessions)(noop_handler))
    async with broker:
        with pytest.raises(errors.InvalidConsumerError, match="NACK_ON_ERROR"):
            await broker.start()


@pytest.mark.parametrize("options", [{}, {"ack_policy": AckPolicy.ACK}], ids=["default", "ack"])
async def test_a_broker_that_discards_a_message_after_a_middlewares_error_does_not_start(sessions, options):
    broker = rabbit.RabbitBroker(**options)
    broker.subscriber("orders")(once("stock", sessions)(noop_handler))
    with pytest.raises(errors.InvalidConsumerError, match=r"a middleware fails(.|\n)*NACK_ON_ERROR"):
        async with rabbit.TestRabbitBroker(broker):
            pass


async def test_invalid_handlers_raise_errors_that_explain_the_fix(engine, sessions):
    async def injected(session=Depends(lambda: sessions())): ...
    async def other_name(order: Order, db=Depends(lambda: sessions())): ...

    broker = nats.NatsBroker(ack_policy=AckPolicy.NACK_ON_ERROR)
    handler = broker.subscriber("sync")(once("stock", sessionmaker(engine))(noop_handler))
    broker.subscriber("two")(once("stock", sessions)(other_name))
    for session_factory, function, pattern in (
        (sessions, handler, "below"),
        (None, noop_handler, "no sess"),
        (sessions, injected, "two"),
    ):
        with pytest.raises(errors.InvalidHandlerError, match=pattern):
            once("stock", session_factory)(function)
    async with nats.TestNatsBroker(broker):
        with pytest.raises(errors.DeserializationError, match="no header 'id'"):
            await broker.publish(Order(id=1), "sync")
        with pytest.raises(errors.SessionTypeError, match="async_sessionmaker"):
            await broker.publish(Order(id=1), "sync", headers={"id": "e-1"})
        with pytest.raises(errors.InvalidHandlerError, match="two sessions"):
            await broker.publish(Order(id=1), "two", headers={"id": "e-1"})


async def test_a_decorator_between_subscriber_and_once_keeps_the_broker_from_starting(sessions):
    broker = create_rabbit_broker()

    @once("billing", sessions)
    async def bill(order: Order): ...

    @wraps(bill)
    async def traced(*args, **kwargs):
        return await bill(*args, **kwargs)

    async def start():
        broker.subscriber("orders")(traced)
        async with rabbit.TestRabbitBroker(broker):
            pass

    for invalid_call in (start, lambda: bill(Order(id=1))):
        with pytest.raises(errors.InvalidHandlerError, match="directly below"):
            await invalid_call()
