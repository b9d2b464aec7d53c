"""The sandbox on RocketMQ: one topic for a cell, and its share of the queues in which half messages wait."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Final

from pillarbox.events.destination import Destination, Topic
from pillarbox.testing.proxy import Address
from pillarbox_lab.model import EventId, NotVisible, Record
from pillarbox_lab.sandboxes.claims import Claim
from pillarbox_lab.sandboxes.rocketmq_admin import Request, Stored, ask, end_of, endpoints, read, settings_of
from pillarbox_lab.sandboxes.rocketmq_names import create, remove

HALVES: Final = "RMQ_SYS_TRANS_HALF_TOPIC"
"""Where the half messages of all topics wait. For each check-back the broker appends the whole message again."""

GIVEN_UP: Final = "TRANS_CHECK_MAX_TIME_TOPIC"
"""Where they go after the last check-back."""

_CHECKER: Final = "CID_RMQ_SYS_TRANS"  # the broker's own group in HALVES: what is behind its offset is dealt with
_CHECKS: Final = "TRANSACTION_CHECK_TIMES"
_SHOWN: Final = (
    *("transactionTimeOut", "transactionCheckInterval", "transactionCheckMax", "transactionOpBatchInterval"),
    *("flushDiskType", "brokerRole"),
)


@dataclass(slots=True)
class RocketMQSandbox:
    """A :class:`~.broker.BrokerSandbox` on one broker. ``_since`` has where its shared queues ended before the cell."""

    url: str
    topic: str
    address: Address
    _broker: Address
    _since: Mapping[str, int]
    name: str = "rocketmq"

    @property
    def destination(self) -> Destination:
        """The topic of this cell."""
        return Topic(self.topic)

    def source(self, consumer: str) -> str:
        """The topic: every reader reads all of it."""
        return self.topic

    def source_options(self, member: str = "") -> Mapping[str, Any]:
        """None."""
        return {}

    def through(self, port: int) -> str | NotVisible:
        """Clients stay behind it only where RocketMQ's proxy has ``useEndpointPortFromRequest``."""
        return f"rocketmq://127.0.0.1:{port}?broker={self._broker.host}:{self._broker.port}"

    def records(self) -> tuple[Record, ...]:
        """The committed messages, in order."""
        return tuple(
            Record(EventId(one.properties["id"]), f"{self.topic}[0]@{one.offset}", one.properties, one.at)
            for one in read(self._broker, self.topic)
        )

    def halves(self, since: int = 0) -> list[Stored]:
        """This cell's half messages, and their copies."""
        found = read(self._broker, HALVES, max(since, self._since[HALVES]))
        return [one for one in found if one.properties.get("REAL_TOPIC") == self.topic]

    def is_settled(self) -> bool:
        """Whether the broker is done with all of them: committed, rolled back or given up."""
        checked = ask(self._broker, Request.GROUP_OFFSET, consumerGroup=_CHECKER, topic=HALVES, queueId=0)
        return not self.halves(since=int(checked.fields.get("offset", 0)))

    def asks_for(self) -> float:
        """Seconds for which the broker asks about a half message before it gives up."""
        found = settings_of(self._broker)
        first, interval, times = (int(found[f"transaction{name}"]) for name in ("TimeOut", "CheckInterval", "CheckMax"))
        return (first + interval * (times + 1)) / 1000

    def state(self) -> Mapping[str, Any]:
        """What became of the half messages."""
        halves, given_up = self.halves(), read(self._broker, GIVEN_UP, self._since[GIVEN_UP])
        checks = sum(_CHECKS in one.properties for one in halves)
        return {
            "topic": self.topic,
            "records": end_of(self._broker, self.topic),
            "half_messages": len(halves) - checks,
            "check_backs": checks,
            "given_up": sum(one.properties.get("REAL_TOPIC") == self.topic for one in given_up),
        }

    def committed(self, consumer: str) -> Mapping[str, Any]:
        """Nothing."""
        return {"committed": NotVisible("the lab reads RocketMQ's topic from its beginning, in no group of its own")}

    def settings(self) -> Mapping[str, Any]:
        """The release, and when and how often it checks back (in milliseconds)."""
        found = settings_of(self._broker)
        release = json.loads(ask(self._broker, Request.RUNTIME).body)["table"]["brokerVersionDesc"]
        shown = {name: found.get(name) for name in _SHOWN}
        return {"broker": self.name, "server_version": release.lstrip("V").replace("_", "."), **shown}

    def clock_offset(self) -> float | NotVisible:
        """Zero on this machine; unknown elsewhere."""
        here = self._broker.host in ("127.0.0.1", "localhost")
        return 0.0 if here else NotVisible("no request tells the time of a RocketMQ broker")


@contextmanager
def sandbox(url: str, claimed: Claim) -> Iterator[RocketMQSandbox]:
    """A topic for transactional messages; removed at the end, also after an error."""
    proxy, broker = endpoints(url)
    since = {topic: end_of(broker, topic) for topic in (HALVES, GIVEN_UP)}
    try:
        create(broker, claimed.name)
        yield RocketMQSandbox(url, claimed.name, proxy, broker, since)
    finally:
        with claimed.removing():
            remove(broker, claimed.name)
