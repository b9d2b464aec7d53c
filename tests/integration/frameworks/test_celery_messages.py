"""Sends each kind of Celery call with ``apply_async`` and through the outbox, and compares what the broker gets.

docs/reference/celery.md lists the differences that remain.
"""

import base64
import json
import operator
import re
from collections.abc import Callable, Iterator
from contextlib import closing
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from functools import partial
from typing import Any
from uuid import UUID, uuid4

import pytest
from celery import Celery, Signature, Task, chord, group, signals
from celery.utils.nodenames import worker_direct
from kombu import Exchange, Queue, binding, compression, serialization
from sqlalchemy import Engine
from sqlalchemy.orm import Session

from pillarbox import errors, relay_for
from pillarbox.brokers import Confirmed, Rejected
from pillarbox.brokers.tasks.celery import CeleryApplication
from pillarbox.brokers.tasks.publisher import TaskPublisher
from pillarbox.frameworks.celery import delay
from pillarbox.frameworks.celery.capture import capture_events
from services.waiting import wait_until
from tests.support.frameworks.celery_tasks import capture_message, create_app, create_task
from tests.support.frameworks.serving import count
from tests.support.frameworks.workers import installed_engine
from tests.support.servers.redis_server import own_redis
from tests.support.servers.sqs_server import Queues

Fields = dict[str, Any]
Calls = dict[str, Callable[[], Signature]]

GENERATED_ID = re.compile(r"[0-9a-f]{8}-[0-9a-f]{4}-[47][0-9a-f]{3}-[0-9a-f]{4}-[0-9a-f]{12}")
MALFORMED_URL = "redis://app:s3cret/x@127.0.0.1"
PAST = datetime(2020, 1, 2, 3, 4, 5, tzinfo=UTC)
QUEUES = ("celery", "routed", "topic", "urgent", "bound")


class Broker:
    """A Celery application on a real broker."""

    def __init__(self, url: str, **transport_options: object) -> None:
        self.app = Celery("shop", broker=url, backend="cache+memory://", set_as_current=False, fixups=[])
        self.app.conf.update(
            broker_transport_options=transport_options,
            task_queues=[Queue("celery"), Queue("topic", Exchange("tasks", "topic"), routing_key="bill.new")],
            task_routes={"routed": {"queue": "routed", "priority": 6, "headers": {"tenant": "acme"}}},
        )

        def do_nothing(*args: object, **kwargs: object) -> None: ...

        options = {"expires": 600, "time_limit": 9, "ignore_result": True}
        self.app.task(do_nothing, name="decorated", shared=False, **options)
        self.app.task(do_nothing, name="bill", shared=False)
        self.app.task(do_nothing, name="routed", shared=False)

    def bill(self, *args: object, **options: object) -> Signature:
        return self.app.tasks["bill"].s(*args).set(**options)

    def list_calls(self) -> Calls:
        bill = self.bill
        routed = self.app.tasks["routed"]
        typed_headers = {"n": 2**40, "at": PAST, "price": Decimal("1.50"), "raw": b"\xff", "more": {"ü": [True, None]}}
        bindings = [binding(Exchange("extra", "topic"), "a"), binding(Exchange("extra", "topic"), "b")]

        def stamped() -> Signature:
            call = bill()
            call.stamp(batch="b-1")
            return call

        return {
            "arguments": lambda: self.app.tasks["bill"].s(1, "ü", at=PAST, price=Decimal("1.5")),
            "long arguments": lambda: self.app.tasks["bill"].s("😀" * 2_000, text="😀" * 2_000),
            "unknown task": lambda: self.app.signature("elsewhere", (1,)),
            "options of the decorator": self.app.tasks["decorated"].s,
            "options of a route": routed.s,
            "task ID": lambda: bill(task_id="order-7"),
            "correlation ID": lambda: bill(correlation_id="request-1"),
            "pickle": lambda: bill({1j}, serializer="pickle"),
            "compression": lambda: bill(1, compression="gzip"),
            "priority 0": lambda: bill(priority=0),
            "priority 9": lambda: bill(priority=9),
            "expires in seconds": lambda: bill(expires=600.5),
            "expires at a time": lambda: bill(expires=datetime.now(UTC) + timedelta(hours=1)),
            "expiration": lambda: bill(expiration=600),
            "eta": lambda: bill(eta=PAST),
            "countdown": lambda: bill(countdown=0.01),
            "time limits": lambda: bill(time_limit=60.5, soft_time_limit=30),
            "ignore_result": lambda: bill(ignore_result=True),
            "names": lambda: bill(shadow="other", argsrepr="hidden", origin="web-1"),
            "typed headers": lambda: bill(headers=typed_headers),
            "stamps": stamped,
            "properties": lambda: bill(app_id="web", message_id="m-1", type="t", timestamp=5, custom=[1]),
            "reply_to": lambda: bill(reply_to="answers"),
            "publishing options": lambda: bill(retry=False, retry_policy={"max_retries": 1}, timeout=30),
            "own connection": lambda: bill(connection=self.app.connection_for_write()),
            "queue by name": lambda: bill(queue="routed"),
            "Queue object": lambda: bill(queue=Queue("urgent", max_priority=10), priority=5),
            "Queue with bindings": lambda: bill(queue=Queue("bound", bindings=bindings, max_length=50)),
            "callbacks": lambda: bill(link=routed.s(1).set(task_id="link"), link_error=routed.s(2)),
            "chain": lambda: bill(1, priority=3) | routed.s() | bill(),
            "group": lambda: group(bill(1), routed.s(2), app=self.app),
            "group with options": lambda: group(bill(1), bill(2), app=self.app).set(priority=3, expires=600),
            "chord": lambda: chord([bill(1), bill(2)], routed.s(), app=self.app),
            "map": lambda: routed.map([1, 2]),
            "starmap": lambda: routed.starmap([(1, 2)]).set(priority=3),
            "chunks": lambda: routed.chunks([(1,), (2,), (3,)], 2),
            "no chunks": lambda: routed.chunks([], 2),
            **self.list_own_calls(),
        }

    def list_own_calls(self) -> Calls:
        """Return the calls that only some brokers accept."""
        raise NotImplementedError

    def take_messages(self) -> list[Fields]:
        """Remove all messages from the broker, and return their fields."""
        raise NotImplementedError


class RabbitMQ(Broker):
    def __init__(self, url: str) -> None:
        super().__init__(url, confirm_publish=True)

    def list_own_calls(self) -> Calls:
        return {
            "topic exchange": lambda: self.bill(queue="topic"),
            "exchange and key": lambda: self.bill(exchange="tasks", routing_key="bill.new"),
            "worker_direct": lambda: self.bill(queue=worker_direct("w@h")),
        }

    def take_messages(self) -> list[Fields]:
        messages = []
        with self.app.connection_for_write() as connection:
            channel = connection.default_channel
            for queue in (*QUEUES, worker_direct("w@h").name):
                while message := channel.basic_get(queue, no_ack=True):
                    properties = dict(message.properties)
                    headers = properties.pop("application_headers")
                    route = {name: message.delivery_info[name] for name in ("exchange", "routing_key")}
                    messages.append(to_fields(message.body, headers, {**properties, **route, "queue": queue}))
        return messages


class Redis(Broker):
    def list_own_calls(self) -> Calls:
        return {
            "topic exchange": lambda: self.bill(queue="topic"),
            "reply_to as a Queue": lambda: self.bill(reply_to=Queue("answers")),
            "priority as text": lambda: self.bill(priority="5"),
            "UUID and date headers": lambda: self.bill(headers={"user": UUID(int=7), "day": date(2020, 1, 2)}),
            "UUID as the task ID": lambda: self.bill(task_id=UUID(int=7)),
        }

    def take_messages(self) -> list[Fields]:
        messages = []
        with self.app.connection_for_write() as connection:
            client = connection.default_channel.client
            for key in client.scan_iter(_type="list"):  # Each priority has its own list.
                messages += [parse_envelope(text, queue=key) for text in client.lrange(key, 0, -1)]
                client.delete(key)
        return messages


class Sqs(Broker):
    def __init__(self, queues: Queues) -> None:
        self._queues = queues
        self._prefix = f"{queues.new_name(fifo=False)}-"
        address = queues.sqs.meta.endpoint_url.removeprefix("http://")
        super().__init__(f"sqs://a:b@{address}", region="us-east-1", is_secure=False, queue_name_prefix=self._prefix)

    def list_own_calls(self) -> Calls:
        attributes = {"tenant": {"DataType": "String", "StringValue": "acme"}}

        def repeated() -> Signature:
            call = self.bill(queue="orders.fifo", MessageDeduplicationId=str(uuid4()))
            return group(call, call.clone(), app=self.app)

        return {
            "FIFO queue": lambda: self.bill(queue="orders.fifo"),
            "MessageGroupId": lambda: self.bill(queue="orders.fifo", MessageGroupId="customer-1"),
            "MessageDeduplicationId": repeated,
            "DelaySeconds": lambda: self.bill(DelaySeconds=600),
            "message_attributes": lambda: self.bill(message_attributes=attributes),
        }

    def take_messages(self) -> list[Fields]:
        messages = []
        for url in self._queues.sqs.list_queues(QueueNamePrefix=self._prefix)["QueueUrls"]:
            name = url.rpartition("/")[2]
            for message in self._queues.take_raw(name, at_least=0):
                fields = {"group": message["Attributes"].get("MessageGroupId"), "queue": name}
                fields["attributes"] = message.get("MessageAttributes")
                messages.append(parse_envelope(base64.b64decode(message["Body"]), **fields))
        return messages


def parse_envelope(text: bytes, **fields: object) -> Fields:
    """Parse the JSON in which Kombu sends a message to Redis or SQS."""
    envelope = json.loads(text)
    content = {"content_type": envelope["content-type"], "content_encoding": envelope["content-encoding"]}
    return to_fields(base64.b64decode(envelope["body"]), envelope["headers"], envelope["properties"] | content | fields)


def to_fields(body: bytes, headers: Fields, properties: Fields) -> Fields:
    if "compression" in headers:
        body = compression.decompress(body, headers["compression"])

    content_type = properties["content_type"]
    decoded = serialization.loads(body, content_type, properties["content_encoding"], accept=[content_type])
    return {"body": decoded, **properties, **{f"header {name}": value for name, value in headers.items()}}


def group_by_call(messages: list[Fields]) -> dict[str, list[Fields]]:
    """Return each call's messages, without the IDs and times that differ between any two calls."""
    by_call: dict[str, list[Fields]] = {}
    for message in sorted(messages, key=lambda message: message["header argsrepr"] + message["header kwargsrepr"]):
        call = message.pop("header call")
        fields = {name: GENERATED_ID.sub("ID", repr(value)) for name, value in message.items()}

        called_at = datetime.fromisoformat(message["header called_at"])
        del fields["header called_at"]
        for name in ("header eta", "header expires"):
            if message[name] and datetime.fromisoformat(message[name]) != PAST:
                fields[name] = round((datetime.fromisoformat(message[name]) - called_at) / timedelta(minutes=1))
        if "expiration" in message:
            fields["expiration"] = round(int(message["expiration"]) / 60_000)

        by_call.setdefault(call, []).append(fields)
    return by_call


def send_calls(calls: Calls, send: Callable[[Signature], object]) -> None:
    """Send all calls. A signal adds their names as a header, in the way that Sentry adds its own."""

    def add_name(headers: Fields, **_: object) -> None:
        headers.update(call=name, called_at=datetime.now(UTC).isoformat())

    # After a weak receiver has been collected, Celery 5.4 no longer sends the signal to new receivers.
    signals.before_task_publish.connect(add_name, weak=False)
    try:
        for name in calls:
            send(calls[name]())
    finally:
        signals.before_task_publish.disconnect(add_name)


def run_relay(engine: Engine, app: Celery) -> None:
    url = str(engine.url)
    with relay_for(url, tasks=app).running():
        wait_until(lambda: count(url, "pillarbox_receipt") == count(url, "pillarbox_event"), 60)


@pytest.fixture
def engine(sqlite_url: str) -> Iterator[Engine]:
    with installed_engine(sqlite_url) as engine:
        yield engine


@pytest.fixture
def rabbitmq(rabbitmq_url: str) -> Iterator[Broker]:
    broker = RabbitMQ(rabbitmq_url)
    with broker.app:
        yield broker


@pytest.fixture
def redis(redis_url: str) -> Iterator[Broker]:
    with own_redis() as server:
        broker = Redis(server.url)
        with broker.app:
            yield broker


@pytest.fixture
def sqs(sqs_url: str) -> Iterator[Broker]:
    with closing(Queues(sqs_url)) as queues:
        broker = Sqs(queues)
        with broker.app:
            yield broker


def compare_messages(broker: Broker, engine: Engine) -> None:
    calls = broker.list_calls()
    send_calls(calls, lambda call: call.apply_async())
    expected = group_by_call(broker.take_messages())
    assert calls.keys() - expected.keys() <= {"no chunks", "DelaySeconds"}

    with Session(engine) as session, session.begin():
        send_calls(calls, lambda call: delay(session, call))
    run_relay(engine, broker.app)
    actual = group_by_call(broker.take_messages())

    differences = {name: (expected.get(name), actual.get(name)) for name in calls}
    assert {name: describe(*pair) for name, pair in differences.items() if pair[0] != pair[1]} == {}


def describe(expected: list[Fields] | None, actual: list[Fields] | None) -> object:
    if not expected or not actual or len(expected) != len(actual):
        return f"{len(expected or ())} messages from apply_async, {len(actual or ())} from the outbox"
    return [sorted(first.items() ^ second.items(), key=str) for first, second in zip(expected, actual, strict=True)]


def test_rabbitmq_gets_the_messages_that_apply_async_sends(rabbitmq: Broker, engine: Engine) -> None:
    compare_messages(rabbitmq, engine)


def test_redis_gets_the_messages_that_apply_async_sends(redis: Broker, engine: Engine) -> None:
    compare_messages(redis, engine)


@pytest.mark.long
def test_sqs_gets_the_messages_that_apply_async_sends(sqs: Broker, engine: Engine) -> None:
    compare_messages(sqs, engine)


def test_a_stored_task_passes_through_the_applications_own_replacement_of_send_task() -> None:
    with create_app("memory://") as app:
        send_task = app.send_task
        app.send_task = lambda *args, **options: send_task(*args, **options | {"queue": "acme"})

        assert create_task(app).destination == "celery:shop/acme"


@pytest.mark.parametrize("url", [MALFORMED_URL, [MALFORMED_URL], (MALFORMED_URL,)], ids=["str", "list", "tuple"])
def test_a_malformed_broker_url_is_refused_without_quoting_its_password(url: object) -> None:
    with pytest.raises(errors.InvalidUrlError) as raised:
        create_task(create_app(url))

    assert "s3cret" not in str(raised.value)


class TenantTask(Task):  # type: ignore[misc]
    def delay(self, *args: object, **kwargs: object) -> Any:
        return super().delay(*args, tenant="acme", **kwargs)


class LockingTask(Task):  # type: ignore[misc]
    def apply_async(self, *args: object, **options: object) -> Any:
        raise AssertionError("send_task does not call the task's class")


@pytest.mark.filterwarnings("ignore::celery.exceptions.CDeprecationWarning")  # a task's own queue
def test_a_method_that_is_passed_to_delay_sends_its_usual_message(redis: Broker, engine: Engine) -> None:
    app = redis.app
    bill = app.tasks["bill"]
    tenants_task = app.task(bill.run, name="tenants", base=TenantTask, shared=False)
    app.task(bill.run, name="local", base=LockingTask, queue="urgent", priority=3, ignore_result=True, shared=False)
    early_send_task = app.send_task  # The first call of delay() replaces this attribute.

    calls: dict[str, Any] = {
        "delay": lambda call: call(bill.delay, 7, queue="an argument"),
        "overridden delay": lambda call: call(tenants_task.delay, 7),
        "apply_async": lambda call: call(bill.apply_async, [7], {"a": 1}, queue="routed", countdown=0.01),
        "apply_async with keywords": lambda call: call(bill.apply_async, kwargs={"a": 1}, task_id="order-7"),
        "apply_async with None": lambda call: call(app.tasks["decorated"].apply_async, expires=None),
        "send_task": lambda call: call(app.send_task, "elsewhere", [7], queue="routed", countdown=0.01),
        "send_task with keywords": lambda call: call(early_send_task, name="routed", args=[7], link_error=bill.s()),
        "send_task of a local task": lambda call: call(app.send_task, "local", [7]),
    }
    each_call: Any = {name: lambda call=call: call for name, call in calls.items()}

    send_calls(each_call, lambda call: call(operator.call))
    expected = group_by_call(redis.take_messages())
    assert expected.keys() == calls.keys()

    with Session(engine) as session, session.begin():
        send_calls(each_call, lambda call: call(partial(delay, session)))
    assert redis.take_messages() == []

    run_relay(engine, app)
    actual = group_by_call(redis.take_messages())
    assert {name: describe(expected[name], actual.get(name)) for name in calls} == {name: [[]] for name in calls}


def test_the_relay_declares_a_queue_object_as_a_worker_does(rabbitmq: Broker, engine: Engine) -> None:
    rabbitmq.app.conf.task_create_missing_queues = False
    queue = Queue("audit", bindings=[binding(Exchange("extra", "topic"), "audit.#")], max_priority=10)
    with Session(engine) as session, session.begin():
        delay(session, rabbitmq.bill(queue=queue))
    run_relay(engine, rabbitmq.app)

    with rabbitmq.app.connection_for_write() as connection:
        connection.Producer().publish("text", exchange="extra", routing_key="audit.new")
        assert queue(connection.default_channel).queue_declare().message_count == 2


def test_each_link_of_a_stored_call_has_its_own_task_id_which_a_duplicate_would_repeat() -> None:
    def find_link_ids(value: Any) -> list[str | None]:
        if isinstance(value, dict) and value.get("task") == "link":
            return [value["options"].get("task_id"), *find_link_ids(value["options"])]
        children = value.values() if isinstance(value, dict) else value if isinstance(value, list) else []
        return [task_id for child in children for task_id in find_link_ids(child)]

    app = Celery("links", broker="memory://", backend="cache+memory://", set_as_current=False)
    link, step = app.signature("link"), partial(app.signature, "step")
    calls = [
        step(link=link),
        step(link=[link, app.signature("link", link=link)]),
        step(link=link | link),
        step(link=group(link, link, app=app)),
        step(link=chord([link], link, app=app)),
        step() | step(link=link),
        chord([step()], step(link=link), app=app),
    ]
    bodies = [json.loads(outgoing.event.payload) for call in calls for outgoing in capture_events(call)[1]]

    task_ids = find_link_ids(bodies)
    assert len(set(task_ids) - {None}) == len(task_ids) == 12
    assert "task_id" not in link.options


def test_tasks_of_one_message_group_share_an_ordering_key() -> None:
    def find_key(url: str, **options: str) -> str | None:
        _, (outgoing,) = capture_events(Broker(url).bill(**options))
        return outgoing.event.key

    assert find_key("sqs://", queue="orders.fifo", MessageGroupId="customer-1") == "customer-1"
    assert find_key("sqs://", queue="orders.fifo") == "default"
    assert find_key("sqs://", queue="orders", MessageGroupId="customer-1") is None
    assert find_key("redis://", queue="orders.fifo") is None


@pytest.mark.parametrize(
    ("scheme", "options", "reason"),
    [
        ("amqp", {"headers": {"user": UUID(int=7)}}, "cannot encode its headers"),
        ("amqp", {"headers": {"CC": "audit"}}, "CC must be a list"),
        ("amqp", {"priority": "5"}, "cannot encode its priority"),
        ("amqp", {"priority": 256}, "cannot encode its priority"),
        ("amqp", {"task_id": "x" * 256}, "cannot encode its correlation_id"),
        ("amqp", {"expires": 11 * 365 * 86_400}, "within 10 years"),
        ("amqp", {"expiration": -1}, "within 10 years"),
        ("sqs", {"MessageGroupId": 7}, "MessageGroupId must be a string"),
        ("sqs", {"MessageDeduplicationId": "order 7"}, "MessageDeduplicationId must be a string"),
        ("sqs", {"message_attributes": {"tenant": "acme"}}, "DataType"),
        ("redis", {"expiration": "soon"}, "number of seconds"),
        ("redis", {"headers": {"user": object()}}, "cannot be stored"),
        ("redis", {"headers": {"user": {"__type__": "unknown", "__value__": 1}}}, "cannot be stored"),
        ("redis", {"headers": {"text": "x" * 20_000}}, "the limit is"),
        ("redis", {"declare": [Exchange("other")]}, "more than its own queue"),
        ("redis", {"declare": [Queue("other")]}, "more than its own queue"),
        ("redis", {"declare": [Queue("celery"), Queue("other")]}, "more than its own queue"),
        ("redis", {"connection": Celery(set_as_current=False).connection("redis://other")}, "another broker"),
    ],
)
def test_an_option_that_the_relay_could_not_send_is_refused_at_the_call(
    engine: Engine, scheme: str, options: Fields, reason: str
) -> None:
    broker = Broker(f"{scheme}://127.0.0.1:1")
    with Session(engine) as session, session.begin(), pytest.raises(errors.EventError, match=reason):
        delay(session, broker.bill(**options))


def test_a_row_cannot_change_how_the_relay_publishes(rabbitmq: Broker) -> None:
    task = capture_message(rabbitmq.bill())

    def with_options(options: object) -> Any:
        return task._replace(headers=json.dumps({"celeryOptions": json.dumps(options)}))

    forged = with_options({"headers": {}, "delivery_mode": 1, "immediate": True, "routing_key": "other"})
    with closing(TaskPublisher(CeleryApplication(rabbitmq.app), timeout=30)) as publisher:
        sent, *invalid = publisher.publish([forged, with_options([]), with_options({"headers": 1})])

    assert sent == Confirmed()
    assert [(type(outcome), outcome.certain) for outcome in invalid] == [(Rejected, True)] * 2
    with rabbitmq.app.connection_for_write() as connection:
        assert connection.default_channel.basic_get("celery").properties["delivery_mode"] == 2


def test_a_task_that_only_the_broker_can_refuse_does_not_stop_its_queue(rabbitmq: Broker, engine: Engine) -> None:
    with Session(engine) as session, session.begin():
        for options in ({"user_id": "someone-else"}, {}, {}):
            delay(session, rabbitmq.bill(**options))

    url = str(engine.url)
    with relay_for(url, tasks=rabbitmq.app).running():
        wait_until(lambda: count(url, "pillarbox_receipt") == 2, 30)
