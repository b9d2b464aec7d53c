"""The confluent-kafka clients of one publisher: made when needed, thrown away when broken."""

from __future__ import annotations

import ctypes
import logging
import math
import os
import time
import weakref
from functools import partial
from typing import Final, Literal

from confluent_kafka import KafkaError, KafkaException, ThrottleEvent
from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import Producer  # the package's own name may be instrumented

from pillarbox.brokers.kafka.priming import Primed
from pillarbox.brokers.kafka.url import KafkaUrl, alone, gapless
from pillarbox.errors import AccessDeniedError, BrokerUnavailableError, InvalidUrlError, PillarboxError
from pillarbox.logs import get_logger

log = get_logger("pillarbox.brokers.kafka")

_AUTHENTICATION: Final = frozenset({KafkaError._AUTHENTICATION, KafkaError.SASL_AUTHENTICATION_FAILED})


_SLOWED: Final = 1.0
"""Seconds. A quota that holds a client up for less is a rhythm; for more, requests may run out of time by it."""

_QUIET: Final = 60.0
"""Seconds without a quota in the way, after which the log tells of it again."""

Kind = Literal["gapless", "alone", "metadata"]
"""A producer that leaves no gap in a partition, one that sends each message by itself, and one that only asks."""


class FrailProducer(Producer):
    """Remembers what it broke of: the binding says it once, and later only that it is broken."""

    fatal = ""


class Client:
    """The producers, each made when it is first needed, and an admin client for questions."""

    def __init__(self, url: KafkaUrl) -> None:
        self._url = url
        self._producers: dict[Kind, Producer] = {}
        self._admin: AdminClient | None = None
        self._batch_size = url.batch_size
        self._most: int | None = None
        self._stamp = url.stamp
        self.cluster_id = ""  # from the latest metadata response
        self.primed = Primed(by_murmur2=str(url.config["partitioner"]).startswith("murmur2"))
        self._errors: dict[int, str] = {}  # what the client said since the last successful look, by code
        self._told: set[int] = set()
        os.register_at_fork(after_in_child=partial(_leave_to_the_parent, weakref.ref(self)))
        self._slowed_until = -math.inf  # by the monotonic clock: so long a quota holds up what is sent
        self.broke = ""  # why the last producer that was discarded had broken, if it had, since the last such look

    @property
    def queue_bytes(self) -> int:
        """What a producer queues, at most; a larger message goes by the one that sends each alone."""
        return self._url.queue_bytes

    def producer(self, kind: Kind = "metadata") -> Producer:
        """The living producer; InvalidUrlError (PB-002) when an option of the URL is not known to the client."""
        if kind not in self._producers:
            try:
                self._producers[kind] = self._make(kind)
            except KafkaException as error:
                text = error.args[0].str()
                raise InvalidUrlError(
                    f"{self._url.redacted}: {text}.",
                    fix="Correct the option in the URL; options are those of librdkafka.",
                ) from error
        return self._producers[kind]

    def _make(self, kind: Kind) -> Producer:
        calls = {"error_cb": self._on_error, "throttle_cb": self._on_throttle}
        if kind == "metadata":
            return FrailProducer({**self._url.config, **calls}, logger=log)
        if kind == "alone":
            return FrailProducer({**alone(self._url), **calls}, logger=log)
        # Whatever refuses a message is fatal to this producer, and no news: the reports tell it.
        silent = logging.Logger("pillarbox.brokers.kafka.gapless", logging.CRITICAL + 1)
        few = {} if self._most is None else {"batch.num.messages": self._most}
        return FrailProducer({**gapless(self._url, self._batch_size), **few, **calls}, logger=silent)

    @property
    def looks_for_a_culprit(self) -> bool:
        """True while the gapless producer's batches are limited."""
        return self._most is not None

    def limit_batches(self, messages: int | None) -> None:
        """So many messages in a batch of the gapless producer, at most; None: as many as there are. Nothing may be in
        flight."""
        if messages != self._most:
            self._most = messages
            self.discard("gapless")

    @property
    def is_outdated(self) -> bool:
        """True when certificates or the password were renewed since the clients read them."""
        return self._url.stamp != self._stamp

    def renew(self) -> None:
        """Make new clients if this one is outdated. Nothing may be in flight."""
        stamp = self._url.stamp
        if stamp == self._stamp:
            return
        try:
            fresh = self._make("metadata")
        except KafkaException as error:  # a certificate is there, and its key not yet
            log.warning("Kafka at %s: the renewed files are not used yet: %s", self._url.redacted, error.args[0].str())
            return
        for kind in list(self._producers):
            self.discard(kind)
        self._producers["metadata"], self._admin, self._stamp = fresh, None, stamp
        log.info("Kafka at %s: certificates or password were renewed", self._url.redacted)

    def make_batches_smaller(self) -> bool:
        """For the gapless producer, which must be discarded; False when a batch is one message already."""
        before, self._batch_size = self._batch_size, max(1, self._batch_size // 8)
        return before > 1

    def admin(self) -> AdminClient:
        """A client for questions about configuration."""
        if self._admin is None:
            self._admin = self.new_admin()
        return self._admin

    def new_admin(self) -> AdminClient:
        """One that its caller drops after use."""
        return AdminClient(self._url.config, logger=log)

    def connect(self, seconds: float) -> None:
        """Wait until a broker has answered, or raise what is wrong."""
        producer = self.producer()
        until = time.monotonic() + seconds
        while True:
            try:
                self.cluster_id = producer.list_topics(timeout=min(1.0, seconds)).cluster_id or ""
                self._errors.clear()
                return
            except KafkaException as error:
                producer.poll(0)
                if time.monotonic() > until or self._errors.keys() & _AUTHENTICATION:
                    raise self._explain(error) from error

    def had_trouble(self) -> bool:
        """Serve what the client had to say since the last call: True when brokers were lost or it broke for good."""
        self._listen()
        trouble = bool(self._errors)
        self._told = set(self._errors)  # the log says it once, not at every probe of a long outage
        self._errors.clear()
        self.broke = ""
        return trouble

    @property
    def is_troubled(self) -> bool:
        """True when the client had something to say since the last :meth:`had_trouble`. Serves nothing."""
        return bool(self._errors)

    @property
    def all_down(self) -> bool:
        """True when the client found no broker to connect to since the last :meth:`had_trouble`."""
        return KafkaError._ALL_BROKERS_DOWN in self._errors

    def was_slowed(self, seconds: float) -> bool:
        """True when a quota of the cluster held this client up within the last ``seconds``."""
        return time.monotonic() - self._slowed_until < seconds

    def discard(self, kind: Kind) -> None:
        """Throw the producer away; the next use makes another. Nothing may be in flight."""
        thrown = self._producers.pop(kind, None)
        self.broke = getattr(thrown, "fatal", "") or self.broke
        if kind == "gapless":
            self.primed.forget()

    def close(self) -> None:
        """Throw everything away, and what is under way with it: the gapless producer would try for ever."""
        for producer in list(self._producers.values()):
            producer.purge()
        self._producers.clear()
        self._admin = None

    def reason(self, error: KafkaException) -> str:
        """Why a broker did not answer: what the client said in the background tells more than the error itself."""
        self._listen()
        told = [text for code, text in self._errors.items() if code != KafkaError._ALL_BROKERS_DOWN]
        return told[-1] if told else str(error.args[0].str())

    def _listen(self) -> None:
        for kind, producer in list(self._producers.items()):
            try:
                producer.poll(0)
            except KafkaException as error:  # a fatal one: the binding raises it instead of calling back
                log.warning("Kafka at %s: %s", self._url.redacted, error.args[0].str())
                self.discard(kind)

    def _on_error(self, error: KafkaError) -> None:
        if error.code() not in self._errors and error.code() not in self._told:
            log.warning("Kafka at %s: %s", self._url.redacted, error.str())
        self._errors[error.code()] = error.str()

    def _on_throttle(self, event: ThrottleEvent) -> None:
        # The broker has answered, and reads nothing more from this client until then: the next request finds silence.
        if event.throttle_time < _SLOWED:
            return
        if not self.was_slowed(_QUIET):
            text = "Kafka at %s: a quota of the cluster holds client %r up, for %.0f s; raise its producer_byte_rate"
            log.warning(text, self._url.redacted, self._url.config["client.id"], event.throttle_time)
        self._slowed_until = max(self._slowed_until, time.monotonic() + event.throttle_time)

    def _explain(self, error: KafkaException) -> PillarboxError:
        reason = self.reason(error)
        if self._errors.keys() & _AUTHENTICATION:
            return AccessDeniedError(f"Kafka at {self._url.redacted} refused the user name or password: {reason}.")
        # A peer that hangs up, or refuses the client's certificate after the handshake (TLS 1.3), is no _SSL.
        if KafkaError._SSL in self._errors or "SSL" in reason:
            return BrokerUnavailableError(
                f"Kafka at {self._url.redacted}: the TLS handshake failed: {reason}.",
                fix="Check security.protocol, ssl.ca.location and the certificates in the URL's options.",
            )
        return BrokerUnavailableError(f"Kafka at {self._url.redacted} does not answer: {reason}.")


def _leave_to_the_parent(client: weakref.ref[Client]) -> None:
    """In a forked child: never take these clients apart. Their threads are the parent's, and the interpreter, which
    does so when it ends, would crash."""
    living = client()
    if living is not None:
        for one in (*living._producers.values(), living._admin):
            ctypes.pythonapi.Py_IncRef(ctypes.py_object(one))
