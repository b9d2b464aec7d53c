"""Calls nats-py's JetStream client and translates its errors, for asynchronous and for blocking callers."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, TypeVar

from nats.errors import NoRespondersError
from nats.js.api import ConsumerConfig, ConsumerInfo, DeliverPolicy, RawStreamMsg, StreamInfo
from nats.js.errors import APIError, NotFoundError

from pillarbox.brokers.loop_thread import LoopThread
from pillarbox.brokers.nats.connection import Connection, connect
from pillarbox.brokers.nats.errors import CLIENT_ERRORS, MAX_ACK_PENDING_TOO_HIGH, OTHER_DOMAIN_FIX, describe_error
from pillarbox.brokers.nats.url import parse_nats_url
from pillarbox.errors import AccessDeniedError, BrokerError, BrokerUnavailableError, InvalidConsumerError
from pillarbox.support.text.commands import shell_quote

T = TypeVar("T")


class JetStreamApi:
    """The JetStream requests that Pillarbox needs. ``timeout`` applies to each request, in seconds.

    A method returns None if the stream, the consumer or the message does not exist. It raises AccessDeniedError
    (PB-008) if the user may not send the request, and BrokerUnavailableError (PB-005) if the request fails.
    """

    def __init__(self, connection: Connection, timeout: float) -> None:
        self.url = connection.url
        self._connection = connection
        self._timeout = timeout
        self._client = connection.jsm(timeout=timeout)

    async def stream_names(self, subject: str) -> list[str]:
        """Return all streams that have a subject. nats-py's ``find_stream_name_by_subject`` returns only the first."""

        async def request() -> Any:
            body = json.dumps({"subject": subject}).encode()
            reply = await self._connection.request("$JS.API.STREAM.NAMES", body, self._timeout)
            response = json.loads(reply.data)
            if "error" in response:
                raise APIError(**response["error"])
            return response["streams"]

        return await self._call(f"list the streams of {subject!r}", request()) or []

    async def destination_streams(self, destination: str) -> set[str]:
        """Return the streams that store a destination with any routing key, which adds tokens to its subject."""
        return {*await self.stream_names(destination), *await self.stream_names(f"{destination}.>")}

    async def stream_info(self, stream: str) -> StreamInfo | None:
        return await self._call(f"describe the stream {stream!r}", self._client.stream_info(stream))

    async def consumer_info(self, stream: str, name: str) -> ConsumerInfo | None:
        return await self._call(f"describe the consumer {name!r}", self._client.consumer_info(stream, name))

    async def list_consumers(self, stream: str, offset: int) -> list[ConsumerInfo] | None:
        """Return one page of a stream's consumers."""
        return await self._call(f"list the consumers of {stream!r}", self._client.consumers_info(stream, offset))

    async def add_consumer(self, stream: str, config: ConsumerConfig) -> ConsumerInfo | None:
        """Create a consumer. Raise InvalidConsumerError if the stream does not accept its configuration."""
        action = f"create the consumer {config.name!r} of the stream {stream!r}"
        try:
            return await self._call(action, self._client.add_consumer(stream, config))
        except BrokerError as error:
            refusal = error.__cause__
            if not isinstance(refusal, APIError) or refusal.code not in (400, 409):
                raise

            fix = "Compare your stream and consumer with docs/guides/nats.md and docs/reference/brokers.md."
            if refusal.err_code == MAX_ACK_PENDING_TOO_HIGH:
                fix = (
                    f"Raise that limit to {config.max_ack_pending}, or create the consumer yourself with the limit as"
                    f" LIMIT: `{_format_add_command(stream, config)}`."
                )
            raise InvalidConsumerError(error.message, fix=fix) from refusal

    async def next_message(self, stream: str, subject: str, sequence: int) -> RawStreamMsg | None:
        """Return the subject's first message with this sequence number or a higher one."""
        request = self._client.get_msg(stream, sequence, subject, next=True)
        return await self._call(f"read the stream {stream!r}", request)

    async def _call(self, action: str, request: Awaitable[T]) -> T | None:
        server = f"NATS at {self.url.redacted}"
        violations = self._connection.violations
        violation_count = len(violations)
        try:
            return await request
        except NotFoundError:
            return None
        except (APIError, NoRespondersError) as error:
            if isinstance(error, APIError) and error.code:  # Without a code, it stands for "no responders".
                reason = f"{error.description} ({error.err_code or error.code})"
                raise BrokerUnavailableError(f"{server} refused to {action}: {reason}.") from error

            raise BrokerUnavailableError(
                f"{server} has no JetStream, or JetStream is not responding.",
                fix=f"{OTHER_DOMAIN_FIX} Otherwise, start the server with JetStream (nats-server -js), and enable it"
                " for this account.",
            ) from error
        except (*CLIENT_ERRORS, ValueError, TypeError) as error:  # The last two: nats-py cannot parse the response.
            if len(violations) > violation_count:
                raise AccessDeniedError(f"{server}: {violations[-1]}.") from error

            reason = describe_error(self._connection.last_error or error)  # A server's -ERR closes the connection.
            raise BrokerUnavailableError(f"{server} did not {action}: {reason}.") from error


def _format_add_command(stream: str, config: ConsumerConfig) -> str:
    """Return the command of NATS's client that creates this consumer, with a placeholder for ``max_ack_pending``."""
    start = "new" if config.deliver_policy == DeliverPolicy.NEW else "all"
    return (
        f"nats consumer add {shell_quote(stream, config.name)} --pull --filter {shell_quote(config.filter_subject)}"
        f" --deliver {shell_quote(start)} --ack explicit --wait {config.ack_wait:g}s --max-pending LIMIT --defaults"
    )


class BlockingApi:
    """A blocking JetStream client for the diagnostic commands.

    It connects on first use. ``name`` appears in the server's monitoring.
    """

    def __init__(self, url: str, name: str, timeout: float) -> None:
        self.url = parse_nats_url(url)
        self._name = name
        self._timeout = timeout
        self._loop = LoopThread(f"pillarbox-nats-{name}")
        self._connection: Connection | None = None

    def call(self, function: Callable[..., Coroutine[Any, Any, T]], *arguments: object) -> T:
        """Run ``function(api, *arguments)`` with a `JetStreamApi`, and return its result."""

        async def connect_and_call() -> T:
            if self._connection is None:
                seconds = self._timeout / (2 * len(self.url.hosts))
                self._connection = await connect(self.url, f"pillarbox {self._name}", first=0, seconds=seconds)
            return await function(JetStreamApi(self._connection, self._timeout / 2), *arguments)

        try:
            return self._loop.run(connect_and_call(), self._timeout)
        except TimeoutError as error:
            raise BrokerUnavailableError(f"NATS at {self.url.redacted} did not answer in time.") from error

    def close(self) -> None:
        connection, self._connection = self._connection, None
        shutdown = None if connection is None else connection.shut_down()
        self._loop.stop(shutdown)
