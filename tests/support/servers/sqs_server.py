"""Test queues on ElasticMQ, test topics on moto, and separate servers that a test may freeze or kill."""

from __future__ import annotations

import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import Any, TypeVar
from urllib.parse import urlsplit

import boto3

from pillarbox.brokers.sqs.client import parse_aws_url
from pillarbox.brokers.sqs.encoding import decode
from pillarbox_lab.conformance.publisher_harness import Arrived
from pillarbox_lab.ports import free_port
from pillarbox_lab.proxy import FaultProxy
from services.access import AWS_CREDENTIALS, unique
from services.elasticmq import ElasticMQ
from services.layout import PORTS_IN_A_BLOCK, Layout
from services.moto import Moto

S = TypeVar("S", ElasticMQ, Moto)


@cache
def aws_client(url: str, service: str) -> Any:
    """Return a plain boto3 client for the server of a broker URL."""
    parsed, keys = parse_aws_url(url), {name.lower(): value for name, value in AWS_CREDENTIALS.items()}
    return boto3.Session(region_name=parsed.region, **keys).client(service, endpoint_url=parsed.endpoint)


class Queues:
    """Creates and reads queues. When it is closed, it deletes them and their consumers' queues."""

    def __init__(self, url: str) -> None:
        self.url = url
        self.sqs = aws_client(url, "sqs")
        self._prefix = unique("t")
        self._count = 0

    def new_name(self, *, fifo: bool = True) -> str:
        self._count += 1
        return f"{self._prefix}-{self._count}{'.fifo' if fifo else ''}"

    def make(self, name: str | None = None, *, fifo: bool = True, **attributes: str) -> str:
        """Create a queue and return its name."""
        name = name or self.new_name(fifo=fifo)
        self.sqs.create_queue(
            QueueName=name, Attributes=attributes | ({"FifoQueue": "true"} if ".fifo" in name else {})
        )
        return name

    def url_of(self, name: str) -> str:
        return str(self.sqs.get_queue_url(QueueName=name)["QueueUrl"])

    def attributes(self, name: str) -> dict[str, str]:
        return dict(self.sqs.get_queue_attributes(QueueUrl=self.url_of(name), AttributeNames=["All"])["Attributes"])

    def count(self, name: str) -> int:
        """Return the number of messages that have not been deleted."""
        return sum(int(value) for key, value in self.attributes(name).items() if key.startswith("ApproximateNumber"))

    def send(self, name: str, body: str, group: str = "other-producer", **attributes: str | bytes) -> None:
        """Send a message as another producer would."""
        fifo = {"MessageGroupId": group, "MessageDeduplicationId": unique("d")} if name.endswith(".fifo") else {}
        typed = {
            key: {"DataType": kind, f"{kind}Value": value}
            for key, value in attributes.items()
            for kind in ["Binary" if isinstance(value, bytes) else "String"]
        }
        self.sqs.send_message(QueueUrl=self.url_of(name), MessageBody=body, MessageAttributes=typed, **fifo)

    def take_raw(self, name: str, at_least: int) -> list[dict[str, Any]]:
        """Receive and delete all messages. Wait up to 20 seconds for ``at_least`` to arrive."""
        url, deadline, taken = self.url_of(name), time.monotonic() + 20, list[dict[str, Any]]()
        everything = {"MessageAttributeNames": ["All"], "MessageSystemAttributeNames": ["All"]}
        while True:
            if page := self.sqs.receive_message(QueueUrl=url, MaxNumberOfMessages=10, **everything).get("Messages"):
                taken += page
                entries = [{"Id": str(n), "ReceiptHandle": item["ReceiptHandle"]} for n, item in enumerate(page)]
                self.sqs.delete_message_batch(QueueUrl=url, Entries=entries)
            elif len(taken) >= at_least or time.monotonic() > deadline:
                return taken
            else:
                time.sleep(0.02)

    def take(self, name: str, at_least: int) -> list[Arrived]:
        decoded = map(decode, self.take_raw(name, at_least))
        return [Arrived(headers, body, headers.pop("key", None)) for headers, body, _message_id in decoded]

    def close(self) -> None:
        for url in self.sqs.list_queues(QueueNamePrefix=self._prefix).get("QueueUrls", ()):
            with suppress(self.sqs.exceptions.QueueDoesNotExist):
                self.sqs.delete_queue(QueueUrl=url)


@contextmanager
def behind_proxy(url: str) -> Iterator[tuple[FaultProxy, str]]:
    """Yield a fault proxy in front of the server, and the broker URL that uses it."""
    endpoint = urlsplit(parse_aws_url(url).endpoint or "")
    with FaultProxy(endpoint.hostname or "", endpoint.port or 80) as proxy:
        yield proxy, url.replace(endpoint.netloc, f"127.0.0.1:{proxy.port}")


@contextmanager
def own_server(kind: type[S]) -> Iterator[S]:
    """Start a temporary server. It is downloaded first if necessary."""
    with tempfile.TemporaryDirectory(prefix="pillarbox-aws-", ignore_cleanup_errors=True) as name:
        folder = Path(name)
        server = kind(Layout(folder, folder, Layout.of_checkout().cache, free_port(PORTS_IN_A_BLOCK)))
        try:
            server.start()
            yield server
        finally:
            server.end()
