"""SQS and SNS for the conformance suites."""

from base64 import b64encode
from collections.abc import Iterator, Sequence
from contextlib import closing
from functools import cached_property

import pytest

from pillarbox.brokers.publishing import Confirmed, Publisher
from pillarbox.events.destination import Destination, Topic
from pillarbox.events.message import Message
from pillarbox_lab.brokers import make_publisher
from pillarbox_lab.conformance.consumer import ConsumerCapabilities
from pillarbox_lab.conformance.publisher_harness import Arrived
from pillarbox_lab.conformance.publisher_outages import Proxied
from tests.support.servers.sqs_server import Queues, aws_client, behind_proxy


class Sqs:
    """Implements both `PublisherUnderTest` and `BrokerUnderTest`."""

    capabilities = ConsumerCapabilities("sqs", broadcast=False)
    too_large = 1024 * 1024 + 1

    def __init__(self, url: str, *, fifo: bool = True) -> None:
        self.url = self.broker = url
        self.queues = Queues(url)
        self.fifo = fifo

    def publisher(self) -> Publisher:
        return make_publisher(self.url, timeout=60)

    def new_destination(self) -> Destination:
        self.create(destination := self.missing_destination())
        return destination

    def missing_destination(self) -> Destination:
        return Topic(self.queues.new_name(fifo=self.fifo))

    def create(self, destination: Destination) -> None:
        self.queues.make(destination.name)

    def arrived(self, destination: Destination, at_least: int) -> list[Arrived]:
        return self.queues.take(destination.name, at_least)

    def new_source(self) -> str:
        return self.new_destination().name

    def send(self, messages: Sequence[Message]) -> None:
        for message in messages:  # One at a time, because some tests rely on the order of different keys.
            assert self._sender.publish([message]) == [Confirmed()]

    def send_raw(self, source: str, body: bytes) -> None:
        self.queues.send(source, b64encode(body).decode(), bodyEncoding="base64")  # SQS accepts only text.

    def unacknowledged(self, source: str, consumer: str) -> int:
        return self.queues.count(source)

    def close(self) -> None:
        self._sender.close()
        self.queues.close()

    @cached_property
    def _sender(self) -> Publisher:
        return self.publisher()


class SqsBroker:
    fifo = True

    @pytest.fixture
    def under_test(self, sqs_url: str) -> Iterator[Sqs]:
        with closing(Sqs(sqs_url, fifo=self.fifo)) as under_test:
            yield under_test

    @pytest.fixture
    def proxied(self, under_test: Sqs) -> Iterator[Proxied]:
        with behind_proxy(under_test.url) as (proxy, url):
            yield Proxied(under_test, proxy, lambda timeout: make_publisher(url, timeout=timeout))


class Sns(Sqs):
    """Each topic has a subscribed queue of the same name."""

    def create(self, destination: Destination) -> None:
        self.subscribe(self.create_topic(destination.name), destination.name, raw=True)

    def create_topic(self, name: str) -> str:
        attributes = {"FifoTopic": "true"} if name.endswith(".fifo") else {}
        return str(aws_client(self.url, "sns").create_topic(Name=name, Attributes=attributes)["TopicArn"])

    def subscribe(self, topic_arn: str, queue: str, *, raw: bool) -> None:
        arn, options = self.queues.attributes(self.queues.make(queue))["QueueArn"], {"RawMessageDelivery": "true"}
        sns = aws_client(self.url, "sns")
        sns.subscribe(TopicArn=topic_arn, Protocol="sqs", Endpoint=arn, Attributes=options if raw else {})
