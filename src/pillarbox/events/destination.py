"""The destination of an event: a topic, or an exchange with a routing key."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from pillarbox.errors import NoDestinationError
from pillarbox.events.limits import check_name


class Destination(NamedTuple):
    """The place on a broker to which an event is published. Create it with `Topic` or `Exchange`.

    Attributes:
        name: The name of the topic, subject or exchange.
        routing_key: The routing key. If it is None, RabbitMQ uses the event type, and other brokers use no routing key.

    Example:
        >>> Exchange("billing", "paid") == Destination("billing", routing_key="paid")
        True
    """

    name: str
    routing_key: str | None = None


def Topic(name: str) -> Destination:
    """Create the destination for a Kafka topic, a NATS subject or a topic of the database broker.

    On RabbitMQ, the event goes to the exchange of this name, with the event type as the routing key.

    Args:
        name: The topic's name, up to 255 bytes.

    Returns:
        A destination for ``to`` or ``routes``. A plain string has the same meaning there.

    Raises:
        NoDestinationError: The name is empty (PB-014).
        InvalidEventError: The name is too long or contains unsupported characters (PB-010).

    Example:
        >>> Topic("orders")
        Destination(name='orders', routing_key=None)
    """
    if not isinstance(name, str) or not name.strip():
        raise NoDestinationError(f"The topic is empty ({name!r}).")
    return Destination(check_name("topic", name))


def Exchange(name: str, routing_key: str) -> Destination:
    """Create the destination for a RabbitMQ exchange and routing key. On NATS, the subject is ``name.routing_key``.

    Args:
        name: The exchange's name, up to 255 bytes. ``""`` is RabbitMQ's default exchange.
        routing_key: The routing key, up to 255 bytes. For the default exchange, this is the name of a queue.

    Returns:
        A destination for ``to`` or ``routes``.

    Raises:
        NoDestinationError: An argument is not a string, or both are empty (PB-014).
        InvalidEventError: An argument is too long or contains unsupported characters (PB-010).

    Example:
        >>> Exchange("billing", "paid")
        Destination(name='billing', routing_key='paid')
    """
    if not isinstance(name, str) or not isinstance(routing_key, str):
        raise NoDestinationError(f"Exchange takes two strings, got {name!r} and {routing_key!r}.")
    if not name and not routing_key:
        raise NoDestinationError("The default exchange needs a routing key: the name of the queue.")

    check_name("routing key", routing_key, allow_empty=True)
    return Destination(check_name("exchange", name, allow_empty=True), routing_key)


To = str | Destination | Sequence[str | Destination]
"""The values that ``to=`` accepts: one destination or a list of them. A string is the name of a topic."""


def destinations(to: To) -> tuple[Destination, ...]:
    """Validate a ``to=`` argument and convert it to a tuple of destinations."""
    if isinstance(to, str):
        return (Topic(to),)

    if isinstance(to, Destination):
        if to.routing_key is None:
            return (Topic(to.name),)
        return (Exchange(to.name, to.routing_key),)

    if isinstance(to, (list, tuple)):
        parsed = tuple(destination for item in to for destination in destinations(item))
        if not parsed:
            raise NoDestinationError("The list of destinations is empty.")
        if len(set(parsed)) != len(parsed):
            raise NoDestinationError(f"A destination is listed twice: {[item.name for item in parsed]}.")

        return parsed

    raise NoDestinationError(f"`to` takes a topic name, Topic, Exchange or a list of them, got {type(to).__name__}.")
