"""Connections to a NATS server."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import nats.errors
from nats.aio.msg import Msg

from pillarbox.brokers.loop_thread import connect_to_any
from pillarbox.brokers.nats.errors import CLIENT_ERRORS, translate_connect_error
from pillarbox.brokers.nats.private_nats import PatchedClient
from pillarbox.brokers.nats.url import NatsUrl
from pillarbox.errors import AccessDeniedError
from pillarbox.support.text.logs import get_logger

_log = get_logger("pillarbox.brokers.nats")

CLOSE_TIMEOUT: Final = 1.0
PING_SECONDS: Final = 10
"""The interval between pings. An idle connection detects a dead server after two unanswered pings."""

_FRACTION_WEST_OF_UTC: Final = re.compile(rb'(?<=T\d\d:\d\d:\d\d)\.\d{1,9}(?=-\d\d:\d\d")')


class Connection(PatchedClient):
    """One connection to one server. ``violations`` collects the permission errors that the server reports.

    The client's automatic reconnection is disabled, because it would resend buffered messages out of order.
    """

    def __init__(self, url: NatsUrl, on_violation: Callable[[str], None] = lambda text: None) -> None:
        super().__init__()
        self.failure: BaseException | None = None
        self.violations: list[str] = []
        self.denied = asyncio.Event()  # set by the first violation
        self.url = url
        self._on_violation = on_violation

    async def open(self, server_index: int, name: str, seconds: float) -> None:
        """Connect to the URL's host at index ``server_index`` within ``seconds``, or raise one of CLIENT_ERRORS.

        The index wraps around. ``name`` appears in the server's monitoring.
        """
        url = self.url
        host, _port = url.hosts[server_index % len(url.hosts)]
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
                    tls_hostname=host if url.tls else None,
                )
        except nats.errors.NoServersError:
            self.abort()
            raise (self.failure or OSError("no answer")) from None  # NoServersError does not include the cause
        except BaseException:
            self.abort()
            raise

    async def request(self, *args: Any, **kwargs: Any) -> Msg:
        """Send a request, and remove the fraction from each time in the response that has a negative UTC offset.

        nats-py's JetStream client cannot parse such a time, which an operator can set as a consumer's start time.
        """
        response = await super().request(*args, **kwargs)
        response.data = _FRACTION_WEST_OF_UTC.sub(b"", response.data)
        return response

    def raise_if_denied(self) -> None:
        """Raise AccessDeniedError (PB-008) if the server has reported a violation. It keeps the connection open."""
        if self.violations:
            raise AccessDeniedError(f"NATS at {self.url.redacted}: {self.violations[0]}.")

    async def shut_down(self) -> None:
        """Close the connection gracefully, or abort it if the server does not respond."""
        with suppress(*CLIENT_ERRORS):
            async with asyncio.timeout(CLOSE_TIMEOUT):
                await self.close()
        self.abort()

    async def _on_error(self, error: Exception) -> None:
        if not self.is_connecting and "permissions violation" in str(error):
            self.violations.append(str(error).removeprefix("nats: "))
            self.denied.set()
            self._on_violation(self.violations[-1])
        elif self.failure is None or not isinstance(error, nats.errors.NoServersError):
            self.failure = error
        _log.debug("NATS at %s: %r", self.url.redacted, error)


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
        raise translate_connect_error(error, url) from error
