"""Handing a batch to the client and waiting for its reports."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from types import MethodType
from typing import Final, Literal

from confluent_kafka import KafkaError, KafkaException
from confluent_kafka.cimpl import Producer

from pillarbox.brokers.kafka.batch import KafkaBatch
from pillarbox.brokers.kafka.client import FrailProducer
from pillarbox.brokers.ordering import BlockedKeys

_SLICE: Final = 0.1
"""Seconds. In a longer flush the binding goes on serving reports after a fatal error, and loses them."""

_PATIENCE: Final = 3.0
"""Seconds without any report after which the cluster is asked whether waiting makes sense; then every 2 seconds."""

_SILENCE: Final = 8.0
"""Seconds without any report after which a cluster that answers nothing is given up. A new leader takes 6."""

_ANY_PARTITION: Final = -1
"""The client chooses, by the key."""

Ending = Literal["sound", "failed", "given up"]
"""All is confirmed; a message failed; or reports are missing, and nobody waits for them any more."""

Hopeless = Callable[[KafkaBatch, bool, float], bool]
"""Called with the batch, whether the silence is long, and the seconds it may take to find out."""


def send_alone(producer: Producer, batch: KafkaBatch, indexes: Sequence[int], hopeless: Hopeless) -> bool:
    """Hand over these messages and wait until each has its report, the time is over, or it is ``hopeless``.

    For a producer that sends each by itself, so that a failure is of no concern to the others. False: it is of no more
    use.
    """
    hand_over(producer, batch, indexes, None)
    _wait(producer, batch, hopeless, stop=lambda: batch.broken)
    return _clear(producer, batch)


def await_reports(producer: Producer, batches: Sequence[KafkaBatch], hopeless: Hopeless) -> Ending:
    """Wait until the first batch is confirmed or a report is a failure: then only for what is under way.

    Unless it is sound, the producer must be discarded. It has no batches but these.
    """

    def failed() -> bool:
        return any(batch.broken or batch.reported for batch in batches)

    first = batches[0]
    _wait(producer, first, hopeless, stop=lambda: failed() or first.is_confirmed)
    if first.is_confirmed and not failed():
        return "sound"  # those behind it may still be under way, each with its own time
    ending: Ending = "failed" if failed() else "sound"
    while ending == "failed" and len(producer) and time.monotonic() < first.until:
        # Again and again: what is under way may come back to the queue, where a broken producer leaves it for ever.
        producer.purge(in_flight=False)
        serve(producer, first, 0.02)
    # After a purge the sequence numbers have a gap.
    return ending if _clear(producer, first) or ending == "failed" else "given up"


def hand_over(producer: Producer, batch: KafkaBatch, indexes: Sequence[int], blocked: BlockedKeys | None) -> bool:
    """Give these messages to the client, but none of blocked keys; what the client refuses blocks its key.

    False: the queue stayed full until the time was over, or the producer broke; the last ones were not given to it.
    None for ``blocked``: no message is of any concern to the others, and all are tried.
    """
    produce, messages, report, headers_of = producer.produce, batch.messages, batch.reporter(), batch.headers_of
    for index in indexes:
        message = messages[index]
        if blocked and batch.ordering_key(index) in blocked:
            continue
        while True:
            try:
                # No timestamp (0): retention goes by it, and an old event must not expire as soon as it is written.
                # The other arguments by their places, too: the binding takes a third of its time to look up names.
                produce(
                    message.destination,
                    message.payload,
                    message.key,
                    _ANY_PARTITION,
                    MethodType(report, index),  # as partial would, with one object instead of three
                    None,
                    0,
                    headers_of(message),  # type: ignore[arg-type]  # lists are invariant
                )
            except BufferError:  # the client's queue is full: serve reports until there is room
                if blocked is not None and (batch.broken or batch.reported or time.monotonic() >= batch.until):
                    return False
                if time.monotonic() < batch.until and len(producer):
                    serve(producer, batch, 0.05)
                    continue
                batch.fail(
                    index, KafkaError(KafkaError._QUEUE_FULL)
                )  # in time, or ever: it is more than the queue takes
            except KafkaException as error:
                batch.fail(index, error.args[0])
                if blocked is not None:
                    if batch.broken:  # it was not this message's fault
                        del batch.failures[index]
                        return False
                    blocked.block(batch.ordering_key(index), message)
            break
    return True


def serve(producer: Producer, batch: KafkaBatch, seconds: float) -> int:
    """Send what waits and take reports for up to ``seconds``: how many messages are left. Notes whether it broke."""
    try:
        return producer.flush(min(_SLICE, seconds))
    except KafkaException as error:  # fatal; each message's own report says what it means
        batch.broken = True
        if isinstance(producer, FrailProducer):
            producer.fatal = error.args[0].str()
        return len(producer)


def _wait(producer: Producer, batch: KafkaBatch, hopeless: Hopeless, *, stop: Callable[[], bool]) -> None:
    waiting, quiet_since, ask_after = len(producer), time.monotonic(), _PATIENCE
    while waiting and not stop():
        now = time.monotonic()
        if now >= batch.until:
            return
        if now - quiet_since >= ask_after:
            ask_after += 2.0
            if hopeless(batch, now - quiet_since >= _SILENCE, min(2.0, batch.until - now)):
                return
            continue
        left = serve(producer, batch, batch.until - now)
        if left < waiting:
            quiet_since, ask_after = time.monotonic(), _PATIENCE
        waiting = left


def _clear(producer: Producer, batch: KafkaBatch) -> bool:
    """Purge what is left, so that nothing is sent later unnoticed. False: the producer must be thrown away."""
    broken, left = batch.broken, len(producer)
    if left:
        # The binding's `blocking` means the opposite of what it says, so the reports are waited for here.
        producer.purge()
        deadline = time.monotonic() + 1.0
        while serve(producer, batch, 0.1) and time.monotonic() < deadline:
            pass
    batch.broken = False
    return not left and not broken
