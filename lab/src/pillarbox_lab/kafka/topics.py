"""Create, inspect and write to the single-partition topic of a Kafka fault experiment."""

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

from pillarbox_lab.errors import LabError
from pillarbox_lab.kafka.experiment import ReplicaState, SentEvent, Setting
from pillarbox_lab.sandboxes.kafka import last_stable_offsets, read_committed
from pillarbox_lab.sandboxes.kafka_admin import RESOURCE_KIND, marker_config
from pillarbox_lab.sandboxes.reservations import reserve_name

_NO_LEADER = -1
_REQUEST_TIMEOUT = 5.0  # seconds
_WAIT_TIMEOUT = 60.0  # seconds for the cluster to reach an expected state


def create_admin_client(bootstrap: str) -> AdminClient:
    return AdminClient({"bootstrap.servers": bootstrap, "log_level": 0})


@contextmanager
def temporary_topic(
    bootstrap: str, cell: str, *, replicas: Sequence[int] | None = None, config: Mapping[str, str] | None = None
) -> Iterator[str]:
    """Create a topic, wait until all its replicas are in sync, and delete it on exit.

    ``replicas`` lists the topic's brokers, with the preferred leader first. By default, Kafka chooses up to three.
    `cell` is the experiment's ID. The topic's name is random, so a local file records which experiment created it.
    """
    client = create_admin_client(bootstrap)
    with reserve_name(RESOURCE_KIND, cell) as reservation:
        broker_count = len(replicas or client.list_topics(timeout=_REQUEST_TIMEOUT).brokers)
        placement = (
            {"replica_assignment": [list(replicas)]} if replicas else {"replication_factor": min(broker_count, 3)}
        )
        topic = NewTopic(reservation.name, 1, config={**marker_config(reservation.name), **(config or {})}, **placement)
        client.create_topics([topic], operation_timeout=20)[reservation.name].result(30)

        try:
            wait_for(
                lambda: len(read_replica_state(bootstrap, reservation.name).in_sync) == min(broker_count, 3),
                "all replicas are in sync",
            )
            yield reservation.name
        finally:
            client.delete_topics([reservation.name], operation_timeout=20)[reservation.name].result(30)


def read_replica_state(bootstrap: str, topic: str, stage: str = "") -> ReplicaState:
    """Return the current leader and in-sync replicas. ``stage`` labels the result in the report.

    Each call uses a new client, because an existing one might query a broker that the lab has suspended.
    """
    try:
        metadata = create_admin_client(bootstrap).list_topics(topic, timeout=_REQUEST_TIMEOUT).topics[topic]
    except KafkaException:
        return ReplicaState(stage, _NO_LEADER, ())

    partition = metadata.partitions.get(0)
    return (
        ReplicaState(stage, _NO_LEADER, ())
        if partition is None
        else ReplicaState(stage, partition.leader, tuple(sorted(partition.isrs)))
    )


def count_records(bootstrap: str, topic: str) -> int:
    """Count the records that are visible to consumers."""
    return last_stable_offsets({"bootstrap.servers": bootstrap}, topic)[0]


def wait_for(condition: Callable[[], bool], description: str, seconds: float = _WAIT_TIMEOUT) -> None:
    """Wait until the condition is true, or raise LabError (PB-100) after ``seconds``."""
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            raise LabError(f"Timed out after {seconds:g} s while waiting for Kafka until {description}.")
        time.sleep(0.01)


class TrackingProducer:
    """Sends events with a plain confluent-kafka producer, and records the outcome of each event."""

    def __init__(self, bootstrap: str, topic: str, settings: Mapping[str, Setting]) -> None:
        self.offsets: dict[str, int | None] = {}
        """The offset of each acknowledged event, or None if the client does not know it (acks=0)."""
        self.errors: dict[str, str] = {}
        self._topic = topic
        self._producer = Producer({"bootstrap.servers": bootstrap, "log_level": 0, **settings})

    def warm_up(self) -> None:
        """Send one record that the results ignore, so that the connection is open before the fault starts."""
        self._producer.produce(self._topic, value=b"")
        self.flush(_WAIT_TIMEOUT)

    def send(self, event_id: str) -> None:
        """Queue an event, which the client sends in the background."""
        headers: dict[str, str | bytes | None] = {"id": event_id}
        self._producer.produce(
            self._topic, key=event_id.encode(), value=b"{}", headers=headers, on_delivery=self._on_delivery
        )
        self._producer.poll(0)

    def flush(self, seconds: float) -> bool:
        """Wait for the outcomes of all events. Return False if some are still unknown after ``seconds``."""
        return int(self._producer.flush(seconds)) == 0

    def _on_delivery(self, error: KafkaError | None, record: Message) -> None:
        event_id = str(record.key() or b"", "ascii")
        offset = record.offset()
        if error is None:
            self.offsets[event_id] = offset if offset is not None and offset >= 0 else None
        else:
            self.errors[event_id] = error.name()


def read_outcomes(
    bootstrap: str, topic: str, event_ids: Sequence[str], acknowledged: Mapping[str, int | None]
) -> tuple[SentEvent, ...]:
    """Return, for each event in sending order, whether it was acknowledged and where the topic has stored it."""
    positions: defaultdict[str, tuple[str, ...]] = defaultdict(tuple)
    for record in read_committed({"bootstrap.servers": bootstrap}, topic):
        positions[record.event_id] += (record.position,)
    return tuple(
        SentEvent(event_id, event_id in acknowledged, acknowledged.get(event_id), positions[event_id])
        for event_id in event_ids
    )
