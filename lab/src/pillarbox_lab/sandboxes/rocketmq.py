"""Create a temporary RocketMQ topic for a test, and read that topic's half messages from the broker's system topics.

A *half message* is hidden from consumers until its producer commits it. Until then, the broker repeatedly asks a
producer whether to commit it. That request is a *check-back*. `NotVisible` replaces a value that cannot be read.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Final

from pillarbox.events.destination import Destination, Topic
from pillarbox_lab.model import EventId, NotVisible, Record
from pillarbox_lab.ports import Address
from pillarbox_lab.sandboxes.reservations import Reservation
from pillarbox_lab.sandboxes.rocketmq_admin import (
    Request,
    StoredMessage,
    broker_settings,
    create_topic,
    delete_topic,
    end_offset,
    parse_endpoints,
    read_messages,
    send_request,
)

HALF_TOPIC: Final = "RMQ_SYS_TRANS_HALF_TOPIC"
"""The system topic with the half messages of all topics. Each check-back appends another copy of the message."""

EXPIRED_TOPIC: Final = "TRANS_CHECK_MAX_TIME_TOPIC"
"""The system topic that receives a half message after its last check-back."""

# The consumer group that the broker uses for check-backs. Half messages below its offset need no more check-backs.
_CHECK_GROUP: Final = "CID_RMQ_SYS_TRANS"
_CHECK_COUNT_PROPERTY: Final = "TRANSACTION_CHECK_TIMES"
_REPORTED_SETTINGS: Final = (
    *("transactionTimeOut", "transactionCheckInterval", "transactionCheckMax", "transactionOpBatchInterval"),
    *("flushDiskType", "brokerRole"),
)


@dataclass(slots=True)
class RocketMQSandbox:
    """A `BrokerSandbox` on one RocketMQ broker."""

    url: str
    topic: str
    address: Address
    _broker: Address
    _start_offsets: Mapping[str, int]  # the end offsets of the system topics when the sandbox was created
    name: str = "rocketmq"

    @property
    def destination(self) -> Destination:
        return Topic(self.topic)

    def source(self, consumer: str) -> str:
        """Return the topic, which all consumers share."""
        return self.topic

    def source_options(self, member: str = "") -> Mapping[str, Any]:
        return {}

    def url_through_proxy(self, port: int) -> str | NotVisible:
        """Return a URL that connects through the lab's fault proxy on this local port.

        RocketMQ has its own server component called a proxy, which must have ``useEndpointPortFromRequest`` set.
        """
        return f"rocketmq://127.0.0.1:{port}?broker={self._broker.host}:{self._broker.port}"

    def records(self) -> tuple[Record, ...]:
        """Return the committed messages, in order."""
        return tuple(
            Record(
                EventId(message.properties["id"]), f"{self.topic}[0]@{message.offset}", message.properties, message.at
            )
            for message in read_messages(self._broker, self.topic)
        )

    def half_messages(self, since: int = 0) -> list[StoredMessage]:
        """Return this topic's half messages from offset `since` on, including the copies made for check-backs."""
        messages = read_messages(self._broker, HALF_TOPIC, max(since, self._start_offsets[HALF_TOPIC]))
        return [message for message in messages if message.properties.get("REAL_TOPIC") == self.topic]

    def all_half_messages_resolved(self) -> bool:
        """Return whether every half message has been committed, rolled back or expired."""
        group_offset = send_request(
            self._broker, Request.GROUP_OFFSET, consumerGroup=_CHECK_GROUP, topic=HALF_TOPIC, queueId=0
        )
        return not self.half_messages(since=int(group_offset.fields.get("offset", 0)))

    def check_back_duration(self) -> float:
        """Return for how many seconds the broker checks back on a half message before it gives up."""
        settings = broker_settings(self._broker)
        first_check_ms = int(settings["transactionTimeOut"])
        interval_ms = int(settings["transactionCheckInterval"])
        max_checks = int(settings["transactionCheckMax"])
        return (first_check_ms + interval_ms * (max_checks + 1)) / 1000

    def state(self) -> Mapping[str, Any]:
        """Return the numbers of records, half messages, check-backs and expired half messages."""
        half_messages = self.half_messages()
        expired = read_messages(self._broker, EXPIRED_TOPIC, self._start_offsets[EXPIRED_TOPIC])
        checks = sum(_CHECK_COUNT_PROPERTY in message.properties for message in half_messages)
        return {
            "topic": self.topic,
            "records": end_offset(self._broker, self.topic),
            "half_messages": len(half_messages) - checks,
            "check_backs": checks,
            "given_up": sum(message.properties.get("REAL_TOPIC") == self.topic for message in expired),
        }

    def consumer_position(self, consumer: str) -> Mapping[str, Any]:
        return {"committed": NotVisible("the lab reads RocketMQ topics from the beginning, without a consumer group")}

    def settings(self) -> Mapping[str, Any]:
        """Return the broker's version and its check-back settings, with times in milliseconds."""
        settings = broker_settings(self._broker)
        release = json.loads(send_request(self._broker, Request.RUNTIME).body)["table"]["brokerVersionDesc"]
        reported = {name: settings.get(name) for name in _REPORTED_SETTINGS}
        return {"broker": self.name, "server_version": release.lstrip("V").replace("_", "."), **reported}

    def clock_offset(self) -> float | NotVisible:
        """Return 0 for a local broker. The offset of a remote broker is unknown."""
        is_local = self._broker.host in ("127.0.0.1", "localhost")
        return 0.0 if is_local else NotVisible("RocketMQ does not report its time to clients")


@contextmanager
def sandbox(url: str, reservation: Reservation) -> Iterator[RocketMQSandbox]:
    """Create a topic for transactional messages, and delete it on exit."""
    proxy, broker = parse_endpoints(url)
    start_offsets = {topic: end_offset(broker, topic) for topic in (HALF_TOPIC, EXPIRED_TOPIC)}
    try:
        create_topic(broker, reservation.name)
        yield RocketMQSandbox(url, reservation.name, proxy, broker, start_offsets)
    finally:
        with reservation.cleanup():
            delete_topic(broker, reservation.name)
