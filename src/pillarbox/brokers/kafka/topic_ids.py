"""Noticing that a topic was deleted and made again under the same name.

Its offsets begin anew, and neither the broker nor the client says so: once the new topic is longer than the old one
was, a member would simply read on in the middle of it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from concurrent.futures import Future
from typing import Any, Final

from confluent_kafka import KafkaException, TopicCollection
from confluent_kafka.admin import AdminClient

from pillarbox.brokers.kafka.consumer_client import MISSING

ASK_SECONDS: Final = 5.0


class TopicIds:
    """The ids that the cluster gives to topics. Asks now and then, and does not wait. Brokers before 2.8 have none."""

    def __init__(
        self, admin: Callable[[], AdminClient], names: Collection[str], monotonic: Callable[[], float]
    ) -> None:
        self._admin = admin
        self._names = sorted(names)
        self._monotonic = monotonic
        self._ids: dict[str, str] = {}
        self._asked: Mapping[str, Future[Any]] = {}
        self._next = 0.0
        self.failure = ""
        """What was wrong at the last answer."""
        self.missing = False
        """Whether one of them was, at the last answer."""

    def made_again(self) -> set[str]:
        """Topics that are others than at the last answer."""
        found = set()
        if self._asked and all(future.done() for future in self._asked.values()):
            errors = [future.exception() for future in self._asked.values()]
            self.failure = next((str(error) for error in errors if error is not None), "")
            self.missing = any(
                isinstance(error, KafkaException) and error.args[0].code() in MISSING for error in errors
            )
            for name, future in self._asked.items():
                if future.exception() is None:  # else it is missing just now, or no broker answers
                    now = str(future.result().topic_id)
                    if self._ids.setdefault(name, now) != now:
                        self._ids[name] = now
                        found.add(name)
            self._asked = {}
        if not self._asked and self._monotonic() >= self._next:
            self._next = self._monotonic() + ASK_SECONDS
            self._asked = self._admin().describe_topics(TopicCollection(self._names), request_timeout=10)
        return found
