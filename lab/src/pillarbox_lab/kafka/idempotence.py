"""What Kafka's idempotent producer takes care of, and what it does not: retries of one session, and nothing beyond it.

In all three trials the broker stores each record and its answer is lost on the way: the proxies let requests pass and
swallow what brokers say. That a record is stored is asked of the broker itself, past the proxies.
"""

from __future__ import annotations

import multiprocessing
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from typing import Any, Final
from uuid import uuid4

from msgspec.structs import replace

from pillarbox.errors import LabError
from pillarbox_lab.kafka.proxies import KafkaVia
from pillarbox_lab.kafka.topics import Sending, length, sync, told, trial_topic, wait_for
from pillarbox_lab.kafka.trial import Setting, Trial

_LOST: Final = "the answer to each record is lost, then the connection is reset; the client tries again by itself"
_STORED = 20.0  # seconds for a broker to store what it was sent
_SESSION = 60.0  # seconds for a session to become ready, and for its events to find an outcome

_PATIENT: Final[Mapping[str, Setting]] = {
    "acks": "all",
    "message.timeout.ms": 60_000,
    "socket.timeout.ms": 20_000,  # longer than the strike: it is the cut that ends the connection, not a deadline
    "reconnect.backoff.ms": 20,
    "reconnect.backoff.max.ms": 200,
    "retry.backoff.ms": 20,
}

RETRIED_PLAIN: Final = Trial(
    id="K1",
    title="Retry within one session, without idempotence",
    fault=_LOST,
    why="The broker has no way to recognise the second copy: the client's own retry is a new record.",
    expect_doubled="all",
    settings={**_PATIENT, "enable.idempotence": False},
)
RETRIED_IDEMPOTENT: Final = Trial(
    id="K2",
    title="Retry within one session, with idempotence",
    fault=_LOST,
    why="The broker knows the producer's id and sequence number, and answers with the record that it has.",
    settings={**_PATIENT, "enable.idempotence": True},
)
SENT_AGAIN: Final = Trial(
    id="K3",
    title="Sent again by the next session, with idempotence",
    fault="the answers are lost, the process is killed; started again, it sends what it has no answer for",
    why="The new process is a new producer: for the broker its records have nothing to do with those of the old one.",
    expect_doubled="all",
    settings={**_PATIENT, "enable.idempotence": True},
)


SESSIONS: Final = (RETRIED_PLAIN, RETRIED_IDEMPOTENT, SENT_AGAIN)

Told = dict[str, int | None]
_SPAWN: Final = multiprocessing.get_context("spawn")


def run_session(trial: Trial, direct: str, via: KafkaVia, events: int = 20) -> Trial:
    """Run one of :data:`SESSIONS`; ``direct``: the brokers' addresses past the proxies."""
    begin = time.monotonic()
    event_ids = [str(uuid4()) for _ in range(events)]
    with trial_topic(direct, trial.id) as topic:
        before = sync(direct, topic, "before")
        send = _send_again if trial is SENT_AGAIN else _retry
        acknowledged, notes = send(trial, direct, via, topic, event_ids)
        return replace(
            trial,
            events=told(direct, topic, event_ids, acknowledged),
            sync=(before, sync(direct, topic, "after")),
            notes=notes,
            seconds=time.monotonic() - begin,
        )


def _retry(
    trial: Trial, direct: str, via: KafkaVia, topic: str, event_ids: Sequence[str]
) -> tuple[Told, tuple[str, ...]]:
    sending = Sending(via.bootstrap, topic, trial.settings)
    sending.warm_up()
    for event_id in event_ids:
        with _answers_lost(direct, via, topic, 1):
            sending.send(event_id)
        sending.flush(_STORED)
    return sending.told, ()


def _send_again(
    trial: Trial, direct: str, via: KafkaVia, topic: str, event_ids: Sequence[str]
) -> tuple[Told, tuple[str, ...]]:
    """Two processes, of which the first is killed with SIGKILL."""
    orders = via.bootstrap, topic, trial.settings, event_ids
    with _sender(*orders) as (first, connection):
        with _answers_lost(direct, via, topic, len(event_ids)):
            connection.send("go")
        first.kill()
        first.join(10)
    with _sender(*orders) as (_, connection):
        connection.send("go")
        return _hear(connection), (f"the first process ended by signal {-(first.exitcode or 0)}, told of no record",)


@contextmanager
def _answers_lost(direct: str, via: KafkaVia, topic: str, records: int) -> Iterator[None]:
    """What is sent in the block is stored, and nobody is told; then the connections are reset."""
    stored = length(direct, topic)
    via.drop_responses()
    yield
    wait_for(lambda: length(direct, topic) >= stored + records, "the records are stored", _STORED)
    via.cut()
    via.heal()


@contextmanager
def _sender(*orders: Any) -> Iterator[tuple[BaseProcess, Connection]]:
    """A process with a producer of its own, ready to send: it does at a word, and answers what it was told."""
    connection, theirs = _SPAWN.Pipe()
    process = _SPAWN.Process(target=_send, args=(theirs, *orders), daemon=True)
    process.start()
    theirs.close()
    try:
        _hear(connection)
        yield process, connection
    finally:
        process.kill()
        process.join(10)


def _send(lab: Connection, bootstrap: str, topic: str, settings: Mapping[str, Setting], event_ids: list[str]) -> None:
    sending = Sending(bootstrap, topic, settings)
    sending.warm_up()
    lab.send("ready")
    with suppress(EOFError):  # the lab has gone
        lab.recv()
        for event_id in event_ids:
            sending.send(event_id)
        sending.flush(_SESSION)
        lab.send(sending.told)


def _hear(connection: Connection) -> Any:
    try:
        if connection.poll(_SESSION):
            return connection.recv()
    except EOFError:
        pass
    raise LabError("A sender of the lab has ended early, or says nothing.")
