"""A topic of one partition for one trial: made, watched, read to its end, and removed. Always past the proxies."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager

from confluent_kafka import KafkaError, KafkaException, Message, Producer
from confluent_kafka.admin import (  # type: ignore[attr-defined]  # documented, but not in its __all__
    AdminClient,
    NewTopic,
)

from pillarbox.errors import LabError
from pillarbox_lab.kafka.trial import SentEvent, Setting, Sync
from pillarbox_lab.sandboxes.claims import claim
from pillarbox_lab.sandboxes.kafka import last_stable_offsets, read_committed
from pillarbox_lab.sandboxes.kafka_admin import CLAIM_KIND, marker_config

_ASK = 5.0  # seconds for one question
_DEADLINE = 60.0  # seconds for the cluster to come to a state


def admin(bootstrap: str) -> AdminClient:
    return AdminClient({"bootstrap.servers": bootstrap, "log_level": 0})


@contextmanager
def trial_topic(
    bootstrap: str, cell: str, *, replicas: Sequence[int] | None = None, config: Mapping[str, str] | None = None
) -> Iterator[str]:
    """A new topic; ``replicas`` are its brokers, the preferred leader first (default: up to three, as Kafka chooses).

    Returns when all replicas are in sync.
    """
    client = admin(bootstrap)
    with claim(CLAIM_KIND, cell) as claimed:
        count = len(replicas or client.list_topics(timeout=_ASK).brokers)
        shape = {"replica_assignment": [list(replicas)]} if replicas else {"replication_factor": min(count, 3)}
        topic = NewTopic(claimed.name, 1, config={**marker_config(claimed.name), **(config or {})}, **shape)
        client.create_topics([topic], operation_timeout=20)[claimed.name].result(30)
        try:
            wait_for(lambda: len(sync(bootstrap, claimed.name, "").in_sync) == min(count, 3), "all replicas in sync")
            yield claimed.name
        finally:
            client.delete_topics([claimed.name], operation_timeout=20)[claimed.name].result(30)


def sync(bootstrap: str, topic: str, moment: str) -> Sync:
    """Leader and in-sync replicas now. A client of its own: an old one may go on asking a broker that is stopped."""
    try:
        found = admin(bootstrap).list_topics(topic, timeout=_ASK).topics[topic]
    except KafkaException:
        return Sync(moment, -1, ())
    partition = found.partitions.get(0)
    return Sync(moment, -1, ()) if partition is None else Sync(moment, partition.leader, tuple(sorted(partition.isrs)))


def length(bootstrap: str, topic: str) -> int:
    """How many records consumers can see."""
    return last_stable_offsets({"bootstrap.servers": bootstrap}, topic)[0]


def wait_for(condition: Callable[[], bool], what: str, seconds: float = _DEADLINE) -> None:
    """Until the condition holds; LabError (PB-100) when it does not in time."""
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            raise LabError(f"The Kafka cluster did not come to this within {seconds:g} s: {what}.")
        time.sleep(0.01)


class Sending:
    """One producer and what it was told of each event. Raw confluent-kafka, with the settings as they are given."""

    def __init__(self, bootstrap: str, topic: str, settings: Mapping[str, Setting]) -> None:
        self.told: dict[str, int | None] = {}
        """The acknowledged events, with the offset that the client named; -1 of a client that knows none is None."""
        self.errors: dict[str, str] = {}
        self._topic = topic
        self._producer = Producer({"bootstrap.servers": bootstrap, "log_level": 0, **settings})

    def warm_up(self) -> None:
        """Send one record while all is well: the fault is to meet an open connection. It is never counted."""
        self._producer.produce(self._topic, value=b"")
        self.flush(_DEADLINE)

    def send(self, event_id: str) -> None:
        """Hand one event to the client, which sends it in its own thread."""
        headers: dict[str, str | bytes | None] = {"id": event_id}
        self._producer.produce(self._topic, key=event_id.encode(), value=b"{}", headers=headers, on_delivery=self._note)
        self._producer.poll(0)

    def flush(self, seconds: float) -> bool:
        """Wait for the outcome of everything that was sent; False when some is still open."""
        return int(self._producer.flush(seconds)) == 0

    def _note(self, error: KafkaError | None, record: Message) -> None:
        event_id, offset = str(record.key() or b"", "ascii"), record.offset()
        if error is None:
            self.told[event_id] = offset if offset is not None and offset >= 0 else None
        else:
            self.errors[event_id] = error.name()


def told(
    bootstrap: str, topic: str, event_ids: Sequence[str], acknowledged: Mapping[str, int | None]
) -> tuple[SentEvent, ...]:
    """Both sides of every event, in the order of sending."""
    places: defaultdict[str, tuple[str, ...]] = defaultdict(tuple)
    for record in read_committed({"bootstrap.servers": bootstrap}, topic):
        places[record.event_id] += (record.position,)
    return tuple(SentEvent(one, one in acknowledged, acknowledged.get(one), places[one]) for one in event_ids)
