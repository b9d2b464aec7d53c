"""Celery applications, and the messages that a relay would read for their tasks."""

from datetime import UTC, datetime
from uuid import uuid4

from celery import Celery, Signature

from pillarbox.brokers import Message
from pillarbox.events.event import to_message
from pillarbox.frameworks.celery.capture import capture_events


def create_app(url: object, name: str = "shop", **settings: object) -> Celery:
    """Return an application that does not become Celery's current one."""
    app = Celery(name, broker=url, set_as_current=False, fixups=[])
    app.conf.update(settings)
    return app


def capture_message(call: Signature) -> Message:
    """Return the message of a call that sends one task."""
    _, (outgoing,) = capture_events(call)
    return to_message(outgoing.event, outgoing.to, event_id=uuid4(), occurred_at=datetime.now(UTC))


def create_task(app: Celery, *arguments: object, **options: object) -> Message:
    """Return the message for a call of the task `bill`."""
    return capture_message(app.signature("bill", arguments, **options))
