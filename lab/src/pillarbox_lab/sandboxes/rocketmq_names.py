"""Topics of the lab on a RocketMQ broker: made, told from others, removed.

A topic has no room for a mark, so the form of its name is the mark: the lab's prefix and twelve hexadecimal digits.
Only what a journal on this machine names is ever removed.
"""

from __future__ import annotations

import json
import time

from pillarbox.errors import BrokerUnavailableError
from pillarbox.testing.proxy import Address
from pillarbox_lab.sandboxes.claims import abandoned, base_of, forget
from pillarbox_lab.sandboxes.rocketmq_admin import DEADLINE, Request, address, ask, endpoints, settings_of


def foreign_names(url: str, prefix: str) -> list[str]:
    """Topics whose names begin so and that no run of the lab has made."""
    return [name for name in topics(endpoints(url).broker) if name.startswith(prefix) and base_of(name) != name]


def remove_left_names(url: str) -> list[str]:
    """Remove the topics that killed runs on this machine have left; returns their names."""
    broker = endpoints(url).broker
    with abandoned("rocketmq") as claims:
        left = sorted({one.name for one in claims}.intersection(topics(broker)))
        for name in left:
            remove(broker, name)
            forget(name)
    return left


def topics(broker: Address) -> list[str]:
    """All that the broker has."""
    return sorted(json.loads(ask(broker, Request.TOPICS).body)["topicConfigTable"])


def create(broker: Address, topic: str) -> None:
    """A topic for transactional messages, of one queue; returns when clients can find it."""
    usual = {"defaultTopic": "TBW102", "perm": 6, "topicFilterType": "SINGLE_TAG", "order": "false"}
    own = {"readQueueNums": 1, "writeQueueNums": 1, "attributes": "+message.type=TRANSACTION"}
    ask(broker, Request.CREATE_TOPIC, topic=topic, **usual, **own)
    until = time.monotonic() + DEADLINE
    for server in _name_servers(broker):
        while not ask(server, Request.ROUTE, topic=topic).body:
            if time.monotonic() > until:
                raise BrokerUnavailableError(f"RocketMQ's name server has no route to {topic} after {DEADLINE:g} s.")
            time.sleep(0.05)


def remove(broker: Address, topic: str) -> None:
    """From the broker and its name servers."""
    ask(broker, Request.DELETE_TOPIC, topic=topic)
    for server in _name_servers(broker):
        ask(server, Request.DELETE_ROUTE, topic=topic)


def _name_servers(broker: Address) -> list[Address]:
    return [address(one, 9876) for one in settings_of(broker)["namesrvAddr"].split(";") if one]
