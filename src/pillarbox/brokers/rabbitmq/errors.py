"""Maps RabbitMQ errors to publish outcomes and to Pillarbox exceptions.

A rejection with the scope ``"destination"`` applies to every message for the exchange. One with the scope ``"route"``
applies only to the messages with the same routing key.
"""

from __future__ import annotations

import ssl
from typing import Final

from pika.exceptions import (
    ChannelClosedByBroker,
    FrameTooLargeError,
    IncompatibleProtocolError,
    ProbableAccessDeniedError,
    ProbableAuthenticationError,
    StreamLostError,
)

from pillarbox.brokers.credentials import advise_on_certificate
from pillarbox.brokers.publishing import Cause, InvalidRow, Rejected
from pillarbox.brokers.rabbitmq.url import RabbitUrl
from pillarbox.errors import AccessDeniedError, BrokerUnavailableError, PillarboxError
from pillarbox.events.message import Message

NOT_FOUND: Final = 404
ACCESS_REFUSED: Final = 403
RESOURCE_LOCKED: Final = 405  # an exclusive queue, such as that of a debugging tool
CAUSES_BY_REPLY_CODE: Final[dict[int, Cause]] = {ACCESS_REFUSED: "access-denied", NOT_FOUND: "destination-missing"}
_PERMANENT: Final = frozenset({311, 406, 501, 502, 503})
"""The reply codes after which a retry cannot succeed.

311 means that the content is too large, 406 that max_message_size is exceeded, and 501 to 503 that a frame is invalid.
Other reply codes, such as 541 (internal error) and 506 (resource error), may be transient.
"""

NACKED: Final = Rejected("the broker rejected the message (nack): the queue is full or has failed", scope="route")

DELAY_HEADER: Final = "x-delay"
DELAYED: Final = InvalidRow(
    f"the header {DELAY_HEADER} is not supported on RabbitMQ: add the event again with available_at instead of that"
    " header, and discard this one",
    scope="event",
    certain=True,
)
"""The delayed message plugin reports each delayed message as unroutable, even if it delivers the message later.

A retry would repeat the message forever, and ignoring the report would lose a message that really has no queue. See
https://github.com/rabbitmq/rabbitmq-delayed-message-exchange#limitations.
"""


def unroutable(message: Message, routing_key: str, reply_text: str) -> Rejected:
    """Return the outcome for a Basic.Return: the exchange exists, but no queue is bound for the routing key."""
    exchange = f"exchange {message.destination!r}" if message.destination else "the default exchange"
    return Rejected(
        f"unroutable ({reply_text}): {exchange} has no queue for routing key {routing_key!r}; bind a queue to it",
        scope="route",
        cause="unroutable",
    )


def no_such_exchange(exchange: str) -> Rejected:
    """Return the outcome for a missing exchange. The message is retried, because the exchange may be declared later."""
    return Rejected(f"no exchange {exchange!r}", scope="destination", certain=True, cause="destination-missing")


def unencodable(error: Exception) -> Rejected:
    """Return the outcome for a message that AMQP cannot represent, such as one with a header name over 255 bytes."""
    return Rejected(f"cannot be written as AMQP: {type(error).__name__}", scope="event", certain=True)


def classify_channel_close(error: ChannelClosedByBroker, message: Message) -> Rejected:
    """Return the outcome for a message that caused the broker to close the channel."""
    if error.reply_code == ACCESS_REFUSED:
        text = f"{error.reply_text} ({error.reply_code}): grant the relay's user write permission"
        if "access to topic" in error.reply_text:  # topic permissions apply to routing keys
            return Rejected(text, scope="route", cause="access-denied")
        return Rejected(text, scope="destination", certain=True, cause="access-denied")

    text = f"{error.reply_text} ({error.reply_code}; the payload has {len(message.payload):,} bytes)"
    return Rejected(text, scope="event", certain=error.reply_code in _PERMANENT)


_HANDSHAKE_FIX: Final = "Check that this is the port for TLS (usually 5671), and the URL's cert and key."


def translate_connect_error(error: BaseException, url: RabbitUrl) -> PillarboxError:
    # pika guesses the cause from the step at which the broker closed the connection, so check the broker's text first.
    redacted_url = url.redacted
    text = describe_error(error).removeprefix("ProbableAccessDeniedError: ")
    if "connection limit" in text:
        return BrokerUnavailableError(
            f"RabbitMQ at {redacted_url} has reached a connection limit: {text}.",
            fix="Close unused connections, or raise the limit of the virtual host, the user or the node.",
        )

    if isinstance(error, ProbableAuthenticationError):
        return AccessDeniedError(
            f"RabbitMQ at {redacted_url} refused the user name or password: {describe_error(error)}."
        )

    if isinstance(error, ProbableAccessDeniedError):
        return AccessDeniedError(
            f"RabbitMQ at {redacted_url} refused access to the virtual host, or the virtual host does not exist: "
            f"{describe_error(error)}.",
            fix="Check the path of the URL and the user's permissions (`rabbitmqctl list_permissions -p VHOST`).",
        )

    cause = _root_cause(error)
    if isinstance(cause, ssl.SSLError):
        is_untrusted = isinstance(cause, ssl.SSLCertVerificationError)
        fix = advise_on_certificate(has_ca=url.has_ca) if is_untrusted else _HANDSHAKE_FIX
        return BrokerUnavailableError(
            f"RabbitMQ at {redacted_url}: the TLS handshake failed: {describe_error(error)}.", fix=fix
        )

    # pika reads a TLS alert or an HTTP response as the header of a very large frame.
    may_be_wrong_port = isinstance(cause, (StreamLostError, IncompatibleProtocolError, FrameTooLargeError))
    if may_be_wrong_port and not redacted_url.startswith("amqps:"):
        return BrokerUnavailableError(
            f"RabbitMQ at {redacted_url} closed the connection immediately: {describe_error(error)}.",
            fix="Use the AMQP port (usually 5672), not the management API's (15672), whose address belongs in"
            " ?management=. If this is a TLS port (usually 5671), use amqps:// instead of amqp://.",
        )

    return BrokerUnavailableError(f"RabbitMQ at {redacted_url} does not answer: {describe_error(error)}.")


def describe_error(error: BaseException) -> str:
    """Describe the root cause of an error in one line."""
    cause = _root_cause(error)
    text = str(cause).strip().rstrip(".")
    return f"{type(cause).__name__}: {text}" if text else type(cause).__name__


def _root_cause(error: BaseException) -> BaseException:
    """Unwrap pika's exceptions, which nest the real error in an argument or an attribute."""
    while True:
        candidates = [*error.args[:1], *getattr(error, "exceptions", ())[-1:], getattr(error, "exception", None)]
        inner = next((candidate for candidate in candidates if isinstance(candidate, BaseException)), None)
        if inner is None:
            return error
        error = inner
