"""A sender for the database broker. Each message is written in its own transaction."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from pillarbox.brokers.database.sql.topics import NewRecord, Topics
from pillarbox.events.destination import Destination
from pillarbox.support.faultpoints import reach


class DatabaseSender:
    """Appends messages to one topic."""

    def __init__(self, topics: Topics, topic: str) -> None:
        self._topics = topics
        self._topic = topic

    def send(self, event_id: str, key: str, body: bytes, headers: Mapping[str, str]) -> None:
        """Append a message and return once it is on disk."""
        self._topics.append([NewRecord(self._topic, key, dict(headers), body)])
        reach("sender.acknowledged")  # The lab can inject a fault at this step.

    def close(self) -> None:
        self._topics.close()


def open_sender(url: str, destination: Destination, transactional_id: str | None) -> DatabaseSender:
    topics = Topics(url)
    topics.database.create_file()
    return DatabaseSender(topics, destination.name)


def settings(*, transactional: bool) -> Mapping[str, Any]:
    """Return the sender's settings, for the report. They are not configurable."""
    return {
        "client": "pillarbox.brokers.database",
        "acks": "written to disk (synchronous=FULL)",
        "idempotence": False,
        "retries": 0,
    }
