"""Builds a signed request, and sends it over HTTP/1.1.

This module uses h11 instead of a complete client. httpx logs the URL, which can contain a token, and has no timeout for
a whole request. aiohttp does not return the status of a malformed response, so an accepted event would be sent forever.

No text from the URL's path or from a response appears in an error, because a server may repeat the URL or the payload.
"""

from __future__ import annotations

import asyncio
import base64
import json
import ssl
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from typing import Final, NamedTuple
from urllib.parse import SplitResult, quote, unquote, urlsplit
from urllib.request import getproxies_environment, proxy_bypass_environment  # type: ignore[attr-defined]

import h11

from pillarbox.config.models import WebhookConfig
from pillarbox.errors import ConfigError
from pillarbox.events.codec import JSON
from pillarbox.events.message import KEY, OCCURRED_AT, Message, to_headers
from pillarbox.events.webhook_signing import LOCAL_HOSTS, decode_secrets, sign
from pillarbox.text.logs import get_logger

_log = get_logger("pillarbox.brokers")

MAX_RESPONSE_BYTES: Final = 65_536
"""The connection is closed once a response is longer. A body is never decompressed, only discarded."""

_BODY_TIMEOUT: Final = 1.0  # Seconds to spend on discarding a body, which only serves to keep the connection usable.
_MAX_IDLE_SECONDS: Final = 4.0  # Many servers close an idle connection after 5 seconds.
_STATUS_LINE_PREFIX: Final = len("HTTP/1.1 200 ")
_REQUEST_TIMEOUT: Final = 408
_MIN_SECRET_BYTES: Final = 24  # Required by Standard Webhooks.
_URL_CHARACTERS: Final = "%/:?=&@!$'()*+,;[]"

_to_ascii_json: Final = json.JSONEncoder(separators=(",", ":")).encode


class Response(NamedTuple):
    status: int
    retry_after: str = ""


class NoResponse(NamedTuple):
    """A request failed. ``sent`` is False if no connection could be made."""

    reason: str
    sent: bool


@dataclass(frozen=True, slots=True, repr=False)
class Proxy:
    """An HTTP proxy. ``headers`` has its credentials, if there are any."""

    host: str
    port: int
    headers: list[tuple[str, str]]


@dataclass(frozen=True, slots=True, repr=False)
class Endpoint:
    """The parsed settings of one endpoint. ``target`` is what a request's first line names, usually a path."""

    host: str
    port: int
    tls: bool
    target: str
    headers: list[tuple[str, str]]
    keys: list[bytes]
    timeout: float
    concurrency: int
    proxy: Proxy | None


def parse_endpoint(name: str, config: WebhookConfig) -> Endpoint:
    """Parse an endpoint's URL and secrets, or raise a ConfigError (PB-001) that contains neither."""
    try:
        url, host = _parse_url(config.url, ("http", "https"))
    except ValueError:
        raise ConfigError(
            f"The URL of the webhook endpoint {name!r} is invalid.", fix="Use a URL such as https://example.com/hooks."
        ) from None
    tls = url.scheme == "https"
    port, authority = url.port or (443 if tls else 80), _format_authority(host, url.port)
    headers = [("host", authority), ("user-agent", "Pillarbox"), *_basic_authentication("authorization", url)]
    if config.authorization is not None:
        value = config.authorization.strip()
        if url.username is not None or not (value and value.isascii() and value.isprintable()):
            raise ConfigError(
                f"The `authorization` of the webhook endpoint {name!r} is invalid, or its URL has credentials too.",
                fix="Use one line of ASCII text, such as `Bearer TOKEN`, and a URL without a user.",
            )
        headers.append(("authorization", value))
    target = quote((url.path or "/") + (url.query and f"?{url.query}"), safe=_URL_CHARACTERS)
    proxy = _find_proxy(name, url.scheme, host, port)
    if proxy is not None and not tls:  # With TLS, the proxy sees only the CONNECT request.
        target, headers = f"http://{authority}{target}", headers + proxy.headers
    keys = decode_secrets(config.secret, f"the webhook endpoint {name!r}", min_bytes=_MIN_SECRET_BYTES)
    return Endpoint(host, port, tls, target, headers, keys, config.timeout, config.concurrency, proxy)


def _parse_url(text: str, schemes: tuple[str, ...]) -> tuple[SplitResult, str]:
    """Return the URL and its host in ASCII, or raise ValueError."""
    url = urlsplit(text.strip())
    if url.scheme not in schemes or not url.hostname or not url.netloc.isprintable() or " " in url.netloc:
        raise ValueError
    _ = url.port  # Raises ValueError if the port is invalid.
    return url, url.hostname.encode("idna").decode()


def _format_authority(host: str, port: int | None) -> str:
    return (f"[{host}]" if ":" in host else host) + (f":{port}" if port else "")


def _basic_authentication(header: str, url: SplitResult) -> list[tuple[str, str]]:
    if url.username is None:
        return []
    credentials = f"{unquote(url.username)}:{unquote(url.password or '')}"
    return [(header, "Basic " + base64.b64encode(credentials.encode()).decode())]


def _find_proxy(name: str, scheme: str, host: str, port: int) -> Proxy | None:
    """Return the proxy that the environment variables choose for an endpoint."""
    proxies = getproxies_environment()
    variable = scheme if scheme in proxies else "all"
    if (text := proxies.get(variable)) is None:
        return None
    if host in LOCAL_HOSTS or proxy_bypass_environment(f"{host}:{port}", proxies):
        _log.info("the webhook endpoint %r does not use the proxy, because it is local or listed in NO_PROXY", name)
        return None
    try:
        url, proxy_host = _parse_url(text if "://" in text else f"http://{text}", ("http",))
    except ValueError:
        raise ConfigError(
            f"The webhook endpoint {name!r} cannot use the proxy in {variable.upper()}_PROXY.",
            fix=f"Use a URL such as http://proxy.example.com:3128, or add {host} to NO_PROXY.",
        ) from None
    return Proxy(proxy_host, url.port or 80, _basic_authentication("proxy-authorization", url))


def build_request(endpoint: Endpoint, message: Message, now: float) -> tuple[h11.Request, bytes]:
    """Return the head and the body of a request that is signed with the Unix time ``now``.

    An event never determines the name of an HTTP header. Its type, key and so on are sent as JSON in one header.
    Its custom headers are not sent: they are meant for the application's own consumers, and would not be signed.
    """
    metadata = dict(to_headers(message._replace(headers=None)))
    if message.key is not None:
        metadata[KEY] = message.key
    body, content_type = message.payload, message.content_type.strip()
    if content_type == JSON:  # The signature covers only the body, so the type belongs there.
        event_type, occurred_at = json.dumps(message.event_type).encode(), json.dumps(metadata[OCCURRED_AT]).encode()
        envelope = b'{"type":%b,"timestamp":%b,"schemaVersion":%d,"data":%b}'
        body = envelope % (event_type, occurred_at, message.schema_version, body)
    elif not (content_type and content_type.isascii() and content_type.isprintable()):
        content_type = "application/octet-stream"
    # Dots separate the ID, the timestamp and the body in the signed text.
    webhook_id, timestamp = quote(message.event_id).replace(".", "%2E"), str(int(now))
    headers = [
        *endpoint.headers,
        ("content-type", content_type),
        ("content-length", str(len(body))),
        ("webhook-id", webhook_id),
        ("webhook-timestamp", timestamp),
        ("webhook-signature", " ".join(sign(endpoint.keys, webhook_id, timestamp, body))),
        ("pillarbox-event", _to_ascii_json(metadata)),
    ]
    return h11.Request(method="POST", target=endpoint.target, headers=headers), body


def _parse_status(response: bytes) -> int | None:
    r"""Return the final status with which a response starts, or None.

    >>> _parse_status(b"HTTP/1.1 204\r\n"), _parse_status(b"HTTP/1.1 100 Continue"), _parse_status(b"HTTP/1.1 2000")
    (204, None, None)
    """
    words = response[:_STATUS_LINE_PREFIX].split()
    if len(words) < 2 or not words[0].startswith(b"HTTP/") or not words[1].isdigit():
        return None
    return status if 200 <= (status := int(words[1])) < 600 else None


@cache
def _tls_context() -> ssl.SSLContext:
    return ssl.create_default_context()


class Connection:
    """A connection to an endpoint that sends one request at a time. It reconnects when necessary."""

    _reader: asyncio.StreamReader
    _protocol: h11.Connection

    def __init__(self, endpoint: Endpoint) -> None:
        self._endpoint = endpoint
        self._writer: asyncio.StreamWriter | None = None
        self._idle_timer: asyncio.TimerHandle | None = None
        self._response_start = b""
        self._received = 0  # Bytes of the current response.

    async def post(self, request: h11.Request, body: bytes) -> Response | NoResponse:
        """Send a request. The endpoint's timeout covers everything from the DNS lookup to the response's headers."""
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        sent, response, self._response_start = False, None, b""
        timeout = asyncio.timeout(self._endpoint.timeout)
        try:
            async with timeout:
                if self._writer and not self._reader.at_eof():
                    sent = True
                    response = await self._exchange_on_idle_connection(request, body)
                if response is None:
                    await self.connect()
                    sent = True
                    response = await self._exchange(request, body)
        except (OSError, h11.RemoteProtocolError) as error:
            self.close()
            if (status := _parse_status(self._response_start)) is not None:
                return Response(status)  # The server has decided, even if the rest of its response is malformed.
            if timeout.expired():
                reason = f"no {'response' if sent else 'connection'} within {self._endpoint.timeout:g} s"
            elif isinstance(error, OSError):
                reason = f"{type(error).__name__}: {error}"
            else:
                reason = "the response is invalid or too long" if self._received else "closed without a response"
            return NoResponse(reason, sent)
        await self._discard_body()
        return response

    async def connect(self) -> None:
        """Replace the connection with a new one. Raise OSError if that fails. The caller must set a timeout."""
        self.close()
        endpoint, tls = self._endpoint, _tls_context() if self._endpoint.tls else None
        server = endpoint.proxy or endpoint
        self._reader, self._writer = await asyncio.open_connection(
            server.host, server.port, ssl=None if endpoint.proxy else tls, happy_eyeballs_delay=0.25
        )
        if endpoint.proxy and tls:
            await self._open_tunnel(endpoint.proxy)
            await self._writer.start_tls(tls, server_hostname=endpoint.host)
        self._protocol = h11.Connection(h11.CLIENT, max_incomplete_event_size=MAX_RESPONSE_BYTES)

    def close(self) -> None:
        if self._writer is not None:
            self._writer.transport.abort()
            self._writer = None

    def close_when_idle(self) -> None:
        """Close the connection soon, unless it gets another request."""
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        self._idle_timer = asyncio.get_running_loop().call_later(_MAX_IDLE_SECONDS, self.close)

    async def _open_tunnel(self, proxy: Proxy) -> None:
        assert self._writer is not None
        authority = _format_authority(self._endpoint.host, self._endpoint.port)
        request = h11.Request(method="CONNECT", target=authority, headers=[("host", authority), *proxy.headers])
        self._writer.write(h11.Connection(h11.CLIENT).send(request))
        try:
            status = _parse_status(await self._reader.readuntil(b"\r\n\r\n"))
        except (asyncio.IncompleteReadError, asyncio.LimitOverrunError):
            status = None
        if status is None or status >= 300:
            answer = f"HTTP {status}" if status else "no valid response"
            raise ConnectionError(f"the proxy {proxy.host}:{proxy.port} did not open a tunnel: {answer}")

    async def _exchange_on_idle_connection(self, request: h11.Request, body: bytes) -> Response | None:
        """Return None if the server has closed the idle connection, either silently or with the status 408."""
        try:
            response = await self._exchange(request, body)
        except (OSError, h11.RemoteProtocolError):
            if self._received:
                raise
            return None
        self._response_start = b""
        return None if response.status == _REQUEST_TIMEOUT else response

    async def _exchange(self, request: h11.Request, body: bytes) -> Response:
        assert self._writer is not None
        self._received = 0
        events = (request, h11.Data(data=body), h11.EndOfMessage())
        # Do not wait until the body is sent, because the server may reject it without reading it.
        self._writer.write(b"".join([self._protocol.send(event) or b"" for event in events]))
        while not isinstance(response := await self._next_event(), h11.Response):
            # Skip an informational response, such as 103 Early Hints.
            self._response_start = self._protocol.trailing_data[0][:_STATUS_LINE_PREFIX]
        retry_after = next((value for name, value in response.headers if name == b"retry-after"), b"")
        return Response(response.status_code, retry_after.decode("latin-1"))

    async def _discard_body(self) -> None:
        """Prepare the connection for the next request, or close it. The status has already decided the outcome."""
        assert self._writer is not None
        with suppress(OSError, h11.ProtocolError):
            while isinstance(event := self._protocol.next_event(), h11.Data):
                pass  # Most bodies arrive together with the headers, and need no timer.
            if not isinstance(event, h11.EndOfMessage):
                async with asyncio.timeout(_BODY_TIMEOUT):
                    while not isinstance(await self._next_event(), h11.EndOfMessage):
                        pass
            # Surplus bytes would be mistaken for the response to the next request.
            if not self._protocol.trailing_data[0] and not self._writer.transport.get_write_buffer_size():
                self._protocol.start_next_cycle()
                return
        self.close()

    async def _next_event(self) -> object:
        while (event := self._protocol.next_event()) is h11.NEED_DATA:
            if self._received >= MAX_RESPONSE_BYTES:
                raise h11.RemoteProtocolError("The response is too long.")
            data = await self._reader.read(MAX_RESPONSE_BYTES - self._received)
            self._received += len(data)
            self._response_start += data[: _STATUS_LINE_PREFIX - len(self._response_start)]
            self._protocol.receive_data(data)
        if event is h11.PAUSED or isinstance(event, h11.ConnectionClosed):
            raise h11.RemoteProtocolError("The response is incomplete.")
        return event
