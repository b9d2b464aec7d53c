"""Experiments showing that Kafka's idempotent producer removes duplicates only within one producer session.

In all three experiments, proxies in front of the brokers forward requests but drop responses. The broker stores each
record, but the producer gets no acknowledgment. To check that a record is stored, the lab bypasses the proxies.

A *session* is the lifetime of one producer, which the broker identifies by its producer ID.
"""

from __future__ import annotations

import multiprocessing
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from multiprocessing.process import BaseProcess
from typing import Any, Final
from uuid import uuid4

from msgspec.structs import replace

from pillarbox_lab.errors import LabError
from pillarbox_lab.kafka.experiment import Experiment, Setting
from pillarbox_lab.kafka.proxies import KafkaProxies
from pillarbox_lab.kafka.topics import (
    TrackingProducer,
    count_records,
    read_outcomes,
    read_replica_state,
    temporary_topic,
    wait_for,
)

if sys.platform == "win32":
    from multiprocessing.connection import PipeConnection as Connection
else:
    from multiprocessing.connection import Connection

_RETRY_FAULT: Final = "each record's response is dropped and the connection is reset, so the client retries"
_RECORD_STORED_TIMEOUT = 20.0  # seconds for a broker to store a record
_PRODUCER_PROCESS_TIMEOUT = 60.0  # seconds for a producer process to start, and to get an outcome for all its events

_PRODUCER_SETTINGS: Final[Mapping[str, Setting]] = {
    "acks": "all",
    "message.timeout.ms": 60_000,
    "socket.timeout.ms": 20_000,  # long enough that the client does not time out before the lab resets the connection
    "reconnect.backoff.ms": 20,
    "reconnect.backoff.max.ms": 200,
    "retry.backoff.ms": 20,
}

RETRIED_PLAIN: Final = Experiment(
    id="K1",
    title="Retry within one session, without idempotence",
    fault=_RETRY_FAULT,
    explanation="The broker cannot recognize the retry, so it stores a second record.",
    expect_duplicated="all",
    settings={**_PRODUCER_SETTINGS, "enable.idempotence": False},
)
RETRIED_IDEMPOTENT: Final = Experiment(
    id="K2",
    title="Retry within one session, with idempotence",
    fault=_RETRY_FAULT,
    explanation="The broker recognizes the producer ID and sequence number, and returns the existing record's offset.",
    settings={**_PRODUCER_SETTINGS, "enable.idempotence": True},
)
SENT_AGAIN: Final = Experiment(
    id="K3",
    title="Resend from a new session, with idempotence",
    fault="the responses are dropped and the process is killed; a new process resends the unacknowledged events",
    explanation="The new process has a new producer ID, so the broker cannot match its records to the earlier ones.",
    expect_duplicated="all",
    settings={**_PRODUCER_SETTINGS, "enable.idempotence": True},
)


IDEMPOTENCE_EXPERIMENTS: Final = (RETRIED_PLAIN, RETRIED_IDEMPOTENT, SENT_AGAIN)

Offsets = dict[str, int | None]  # the offset of each acknowledged event, by event ID; None if it is unknown
_SPAWN: Final = multiprocessing.get_context("spawn")


def run_idempotence_experiment(
    experiment: Experiment, direct_bootstrap: str, proxies: KafkaProxies, events: int = 20
) -> Experiment:
    """Run one of `IDEMPOTENCE_EXPERIMENTS`. ``direct_bootstrap`` lists the brokers' addresses without proxies."""
    started = time.monotonic()
    event_ids = [str(uuid4()) for _ in range(events)]
    with temporary_topic(direct_bootstrap, experiment.id) as topic:
        before = read_replica_state(direct_bootstrap, topic, "before")
        send = _send_from_two_processes if experiment is SENT_AGAIN else _send_with_retries
        acknowledged, notes = send(experiment, direct_bootstrap, proxies, topic, event_ids)
        return replace(
            experiment,
            events=read_outcomes(direct_bootstrap, topic, event_ids, acknowledged),
            replica_states=(before, read_replica_state(direct_bootstrap, topic, "after")),
            notes=notes,
            seconds=time.monotonic() - started,
        )


def _send_with_retries(
    experiment: Experiment, direct_bootstrap: str, proxies: KafkaProxies, topic: str, event_ids: Sequence[str]
) -> tuple[Offsets, tuple[str, ...]]:
    producer = TrackingProducer(proxies.bootstrap, topic, experiment.settings)
    producer.warm_up()
    for event_id in event_ids:
        with _responses_dropped(direct_bootstrap, proxies, topic, records=1):
            producer.send(event_id)
        producer.flush(_RECORD_STORED_TIMEOUT)
    return producer.offsets, ()  # no notes for the report


def _send_from_two_processes(
    experiment: Experiment, direct_bootstrap: str, proxies: KafkaProxies, topic: str, event_ids: Sequence[str]
) -> tuple[Offsets, tuple[str, ...]]:
    """Send the events from one process, kill it with SIGKILL, and send them again from a second process."""
    args = proxies.bootstrap, topic, experiment.settings, event_ids
    with _producer_process(*args) as (first, connection):
        with _responses_dropped(direct_bootstrap, proxies, topic, len(event_ids)):
            connection.send("go")
        first.kill()
        first.join(10)

    with _producer_process(*args) as (_, connection):
        connection.send("go")
        note = f"the first process was killed by signal {-(first.exitcode or 0)} before any acknowledgment"
        return _receive(connection), (note,)


@contextmanager
def _responses_dropped(direct_bootstrap: str, proxies: KafkaProxies, topic: str, records: int) -> Iterator[None]:
    """Drop the brokers' responses until the records sent in the block are stored, and then reset the connections."""
    records_before = count_records(direct_bootstrap, topic)
    proxies.drop_responses()
    yield
    wait_for(
        lambda: count_records(direct_bootstrap, topic) >= records_before + records,
        "the records are stored",
        _RECORD_STORED_TIMEOUT,
    )
    proxies.cut()
    proxies.heal()  # forward responses again


@contextmanager
def _producer_process(*args: Any) -> Iterator[tuple[BaseProcess, Connection]]:
    """Start a producer process, and yield it together with a pipe to it.

    When the process receives "go" through the pipe, it sends its events and replies with their offsets.
    """
    connection, child_connection = _SPAWN.Pipe()
    process = _SPAWN.Process(target=_producer_main, args=(child_connection, *args), daemon=True)
    process.start()
    child_connection.close()
    try:
        _receive(connection)  # wait until the process is ready
        yield process, connection
    finally:
        process.kill()
        process.join(10)


def _producer_main(
    lab: Connection, bootstrap: str, topic: str, settings: Mapping[str, Setting], event_ids: list[str]
) -> None:
    producer = TrackingProducer(bootstrap, topic, settings)
    producer.warm_up()
    lab.send("ready")
    with suppress(EOFError):  # the lab has exited
        lab.recv()
        for event_id in event_ids:
            producer.send(event_id)
        producer.flush(_PRODUCER_PROCESS_TIMEOUT)
        lab.send(producer.offsets)


def _receive(connection: Connection) -> Any:
    try:
        if connection.poll(_PRODUCER_PROCESS_TIMEOUT):
            return connection.recv()
    except EOFError:
        pass
    raise LabError("A producer process of the lab exited early or is not responding.")
