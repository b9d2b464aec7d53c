"""Connections to a NATS server, for asynchronous and for blocking callers."""

from __future__ import annotations

import asyncio
import base64
import json
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, Final, NamedTuple, TypeVar

import nats.errors

from pillarbox.brokers.loop_thread import LoopThread, connect_to_any
from pillarbox.brokers.nats.errors import CLIENT_ERRORS, describe_error, translate_connect_error
from pillarbox.brokers.nats.headers import parse_header_block
from pillarbox.brokers.nats.private_nats import PatchedClient
from pillarbox.brokers.nats.url import NatsUrl, parse_nats_url
from pillarbox.errors import AccessDeniedError, BrokerUnavailableError
from pillarbox.text.logs import get_logger

_log = get_logger("pillarbox.brokers.nats")

CLOSE_TIMEOUT: Final = 1.0
PING_SECONDS: Final = 10
"""The interval between pings. An idle connection detects a dead server after two unanswered pings."""


class Connection(PatchedClient):
    """One connection to one server. ``violations`` collects the permission errors that the server reports.

    The client's automatic reconnection is disabled, because it would resend buffered messages out of order.
    """

    def __init__(self, url: NatsUrl, on_violation: Callable[[str], None] = lambda text: None) -> None:
        super().__init__(requires_tls=url.context is not None)
        self.failure: BaseException | None = None
        self.violations: list[str] = []
        self._url = url
        self._on_violation = on_violation

    async def open(self, server_index: int, name: str, seconds: float) -> None:
        """Connect to the URL's host at index ``server_index`` within ``seconds``, or raise one of CLIENT_ERRORS.

        The index wraps around. ``name`` appears in the server's monitoring.
        """
        url = self._url
        try:
            async with asyncio.timeout(seconds):
                await self.connect(
                    [url.address(server_index)],
                    name=name,
                    error_cb=self._on_error,
                    allow_reconnect=False,
                    max_reconnect_attempts=1,
                    reconnect_time_wait=0,
                    connect_timeout=seconds,  # type: ignore[arg-type]
                    ping_interval=PING_SECONDS,
                    user=url.user,
                    password=url.password,
                    token=url.token,
                    tls=url.tls,
                    tls_hostname=url.hosts[server_index % len(url.hosts)][0] if url.tls else None,
                )
        except nats.errors.NoServersError:
            self.abort()
            raise (self.failure or OSError("no answer")) from None  # NoServersError does not include the cause
        except BaseException:
            self.abort()
            raise

    async def api_request(self, subject: str, request: object, seconds: float) -> dict[str, Any]:
        """Send a request to the JetStream API and return the response, which may contain an ``error``.

        Raises:
            BrokerUnavailableError: The server did not respond (PB-005).
            AccessDeniedError: The user may not use this API (PB-008).
        """
        violation_count = len(self.violations)
        body = json.dumps(request).encode() if request is not None else b""
        try:
            response = await self.request(f"$JS.API.{subject}", body, timeout=seconds)
        except nats.errors.NoRespondersError as error:
            raise BrokerUnavailableError(
                f"NATS at {self._url.redacted} has no JetStream, or JetStream is not responding.",
                fix="Start the server with JetStream (nats-server -js), and enable it for this account.",
            ) from error
        except CLIENT_ERRORS as error:
            if len(self.violations) > violation_count:
                raise AccessDeniedError(f"NATS at {self._url.redacted}: {self.violations[-1]}.") from error
            raise BrokerUnavailableError(
                f"NATS at {self._url.redacted} did not answer {subject}: {describe_error(error)}."
            ) from error
        result: dict[str, Any] = json.loads(response.data)
        return result

    async def shut_down(self) -> None:
        """Close the connection gracefully, or abort it if the server does not respond."""
        with suppress(*CLIENT_ERRORS):
            async with asyncio.timeout(CLOSE_TIMEOUT):
                await self.close()
        self.abort()

    async def _on_error(self, error: Exception) -> None:
        if not self.is_connecting and "permissions violation" in str(error):
            self.violations.append(str(error).removeprefix("nats: "))
            self._on_violation(self.violations[-1])
        elif self.failure is None or not isinstance(error, nats.errors.NoServersError):
            self.failure = error
        _log.debug("NATS at %s: %r", self._url.redacted, error)


async def connect(
    url: NatsUrl, name: str, *, first: int, seconds: float, on_violation: Callable[[str], None] = lambda text: None
) -> Connection:
    """Try each server for ``seconds``, starting at index ``first``, and return the first connection that opens.

    If all servers fail, raise BrokerUnavailableError or AccessDeniedError with the last server's error.
    """

    async def open_connection(server_index: int) -> Connection:
        connection = Connection(url, on_violation)
        await connection.open(server_index, name, seconds)
        return connection

    try:
        return await connect_to_any(range(first, first + len(url.hosts)), open_connection, CLIENT_ERRORS)
    except CLIENT_ERRORS as error:
        raise translate_connect_error(error, url.redacted) from error


T = TypeVar("T")


class StoredMessage(NamedTuple):
    sequence: int
    stored_at: str  # RFC 3339
    headers: dict[str, str]  # as stored in NATS, so still escaped
    body: bytes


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

    def connection(self) -> Connection:
        """Return the connection, and open it if necessary."""
        if self._connection is None:
            seconds = self._timeout / (2 * len(self.url.hosts))
            self._connection = self.wait(connect(self.url, f"pillarbox {self._name}", first=0, seconds=seconds))
        return self._connection

    def api(self, subject: str, request: object, *, allow_missing: bool = False) -> dict[str, Any]:
        """Send an API request and return the response. Errors are raised, but ``allow_missing`` permits a 404."""
        response = self.wait(self.connection().api_request(subject, request, self._timeout / 2))
        error = response.get("error")
        if error is not None and not (allow_missing and error["code"] == 404):
            raise BrokerUnavailableError(f"NATS at {self.url.redacted} refused {subject}: {error.get('description')}.")
        return response

    def next_message(self, stream: str, subject: str, sequence: int) -> StoredMessage | None:
        """Return the subject's first message with this sequence number or a higher one, or None if there is none."""
        request = {"seq": sequence, "next_by_subj": subject}
        record = self.api(f"STREAM.MSG.GET.{stream}", request, allow_missing=True).get("message")
        if record is None:
            return None
        headers, body = (base64.b64decode(record.get(name) or "") for name in ("hdrs", "data"))
        return StoredMessage(record["seq"], record["time"], parse_header_block(headers), body)

    def wait(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the connection's event loop and return its result."""
        try:
            return self._loop.run(coroutine, self._timeout)
        except TimeoutError as error:
            raise BrokerUnavailableError(f"NATS at {self.url.redacted} did not answer in time.") from error

    def close(self) -> None:
        connection, self._connection = self._connection, None
        self._loop.stop(connection.shut_down() if connection is not None else None)
