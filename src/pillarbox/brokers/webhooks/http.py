"""Builds a signed request, and sends it with aiohttp.

No text from the URL's path or from a response appears in an error, because a server may repeat the URL or the payload.
"""

from __future__ import annotations

import asyncio
import base64
import io
import json
import ssl
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from typing import Any, Final, NamedTuple
from urllib.parse import SplitResult, quote, unquote, urlsplit
from urllib.request import getproxies_environment, proxy_bypass_environment  # type: ignore[attr-defined]

import aiohttp
from aiohttp.http import HttpProcessingError
from yarl import URL

from pillarbox.brokers.webhooks.private_aiohttp import MAX_RESPONSE_BYTES, ResponseLimiter
from pillarbox.config.models import WebhookConfig
from pillarbox.errors import ConfigError
from pillarbox.events.codec import JSON
from pillarbox.events.message import KEY, OCCURRED_AT, Message, to_headers
from pillarbox.events.webhook_signing import LOCAL_HOSTS, decode_secrets, sign
from pillarbox.text.logs import get_logger

_log = get_logger("pillarbox.brokers")

_BODY_TIMEOUT: Final = 1.0  # Seconds to spend on discarding a body, which only serves to keep the connection usable.
_MAX_IDLE_SECONDS: Final = 4.0  # Many servers close an idle connection after 5 seconds.
_MAX_RESPONSE_HEADERS: Final = 1_000
_REQUEST_TIMEOUT: Final = 408
_MIN_SECRET_BYTES: Final = 24  # Required by Standard Webhooks.
_URL_CHARACTERS: Final = "%/:?=&@!$'()*+,;[]"

_to_ascii_json: Final = json.JSONEncoder(separators=(",", ":")).encode


class Response(NamedTuple):
    status: int
    retry_after: str = ""


class NoResponse(NamedTuple):
    """A request failed. ``sent`` is False if no connection could be made.

    ``malformed`` is True if the server answered, but its status line or headers are invalid or incomplete.
    """

    reason: str
    sent: bool
    malformed: bool = False


@dataclass(frozen=True, slots=True, repr=False)
class Proxy:
    """An HTTP proxy. ``headers`` has its credentials, if there are any."""

    url: URL
    headers: list[tuple[str, str]]


@dataclass(frozen=True, slots=True, repr=False)
class Endpoint:
    """The parsed settings of one endpoint. Its credentials are in ``headers``, not in ``url``."""

    url: URL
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
    headers = [("user-agent", "Pillarbox"), *_basic_authentication("authorization", url)]
    if config.authorization is not None:
        value = config.authorization.strip()
        if url.username is not None or not (value and value.isascii() and value.isprintable()):
            raise ConfigError(
                f"The `authorization` of the webhook endpoint {name!r} is invalid, or its URL has credentials too.",
                fix="Use one line of ASCII text, such as `Bearer TOKEN`, and a URL without a user.",
            )
        headers.append(("authorization", value))
    target = quote((url.path or "/") + (url.query and f"?{url.query}"), safe=_URL_CHARACTERS)
    proxy = _find_proxy(name, url.scheme, host, url.port or (443 if tls else 80))
    if proxy is not None and not tls:  # With TLS, the proxy sees only the CONNECT request.
        headers += proxy.headers
    keys = decode_secrets(config.secret, f"the webhook endpoint {name!r}", min_bytes=_MIN_SECRET_BYTES)
    return Endpoint(_build_url(url, host, target), headers, keys, config.timeout, config.concurrency, proxy)


def _parse_url(text: str, schemes: tuple[str, ...]) -> tuple[SplitResult, str]:
    """Return the URL and its host in ASCII, or raise ValueError."""
    url = urlsplit(text.strip())
    if url.scheme not in schemes or not url.hostname or not url.netloc.isprintable() or " " in url.netloc:
        raise ValueError
    _ = url.port  # Raises ValueError if the port is invalid.
    return url, url.hostname.encode("idna").decode()


def _build_url(url: SplitResult, host: str, target: str = "") -> URL:
    """Return a URL without credentials. aiohttp must not normalize ``target``, which may contain a signed token."""
    authority = (f"[{host}]" if ":" in host else host) + (f":{url.port}" if url.port else "")
    return URL(f"{url.scheme}://{authority}{target}", encoded=True)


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
    return Proxy(_build_url(url, proxy_host), _basic_authentication("proxy-authorization", url))


def build_request(endpoint: Endpoint, message: Message, now: float) -> tuple[list[tuple[str, str]], bytes]:
    """Return the headers and the body of a request that is signed with the Unix time ``now``.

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
        ("webhook-id", webhook_id),
        ("webhook-timestamp", timestamp),
        ("webhook-signature", " ".join(sign(endpoint.keys, webhook_id, timestamp, body))),
        ("pillarbox-event", _to_ascii_json(metadata)),
    ]
    return headers, body


@cache
def _tls_context() -> ssl.SSLContext:
    return ssl.create_default_context()


class _Connector(aiohttp.TCPConnector):
    """Calls ``on_connected`` with a request's connection, whether new or reused, before the request is sent."""

    def __init__(self, url: URL, on_connected: Callable[[asyncio.Transport], None]) -> None:
        # Resolve names like the rest of the process: without a cache, and without aiodns even if it is installed.
        super().__init__(
            resolver=aiohttp.ThreadedResolver(),
            use_dns_cache=False,
            keepalive_timeout=_MAX_IDLE_SECONDS,
            ssl=_tls_context() if url.scheme == "https" else True,
        )
        self._on_connected = on_connected

    async def connect(self, *args: Any, **kwargs: Any) -> aiohttp.connector.Connection:
        connection = await super().connect(*args, **kwargs)
        if connection.transport is not None:
            self._on_connected(connection.transport)
        if connection.closed:  # `on_connected` may close it, and aiohttp expects an open connection.
            connection.close()
            raise aiohttp.ServerDisconnectedError
        return connection


class Connection:
    """A connection to an endpoint that sends one request at a time. It reconnects when necessary."""

    def __init__(self, endpoint: Endpoint) -> None:
        self._endpoint = endpoint
        self._session: aiohttp.ClientSession | None = None
        self._limiter: ResponseLimiter | None = None
        self._has_connected = False  # for the current request
        self._is_check = False

    async def post(self, headers: list[tuple[str, str]], body: bytes) -> Response | NoResponse:
        """Send a request. The endpoint's timeout covers everything from the DNS lookup to the response's headers."""
        self._has_connected = False
        timeout = asyncio.timeout(self._endpoint.timeout)
        try:
            async with timeout:
                response = await self._request_on_idle_connection(headers, body) or await self._request(headers, body)
        except (OSError, aiohttp.ClientError) as error:
            self.abort()
            return self._describe_failure(error, timed_out=timeout.expired())
        await self._discard_body(response)
        return Response(response.status, response.headers.get("retry-after", ""))

    async def check(self) -> str:
        """Connect as `post` does, but close without sending a request. Return the error message, or an empty string."""
        self._is_check = True
        try:
            result = await self.post([], b"")
        finally:
            await self.close()
        return result.reason if isinstance(result, NoResponse) and not result.sent else ""

    def abort(self) -> None:
        """Close the socket. The next request opens a new one."""
        if self._limiter is not None:
            self._limiter.abort()

    async def close(self) -> None:
        self.abort()
        if self._session is not None:
            await self._session.close()

    @property
    def _received(self) -> bytes:
        return bytes(self._limiter.received) if self._limiter else b""

    def _on_connected(self, transport: asyncio.Transport) -> None:
        if self._limiter is None or self._limiter.transport is not transport:
            self.abort()
            self._limiter = ResponseLimiter(transport)
        self._limiter.is_idle = False
        self._has_connected = True
        if self._is_check:
            self.abort()

    async def _request_on_idle_connection(
        self, headers: list[tuple[str, str]], body: bytes
    ) -> aiohttp.ClientResponse | None:
        """Return None if there is no idle connection, or if the server has closed it silently or with the status 408.

        aiohttp never repeats a POST request by itself.
        """
        if self._limiter is None or not self._limiter.is_open:
            return None
        try:
            response = await self._request(headers, body)
            if response.status != _REQUEST_TIMEOUT:
                return response
            response.close()
        except aiohttp.ClientConnectionError:
            if self._received:
                raise
        self.abort()
        return None

    async def _request(self, headers: list[tuple[str, str]], body: bytes) -> aiohttp.ClientResponse:
        if self._session is None:
            self._session = _create_session(_Connector(self._endpoint.url, self._on_connected))
        if self._limiter is not None:
            self._limiter.received.clear()
        proxy = self._endpoint.proxy
        return await self._session.post(
            self._endpoint.url,
            headers=headers,
            data=io.BytesIO(body),  # aiohttp warns about a large `bytes` object.
            allow_redirects=False,
            proxy=proxy.url if proxy else None,
            proxy_headers=proxy.headers if proxy else None,
        )

    async def _discard_body(self, response: aiohttp.ClientResponse) -> None:
        """Prepare the connection for the next request, or close it. The status has already decided the outcome."""
        with suppress(OSError, aiohttp.ClientError, HttpProcessingError):
            async with asyncio.timeout(_BODY_TIMEOUT), response:
                await response.read()
        if self._limiter is not None:
            self._limiter.end_response()

    def _describe_failure(self, error: Exception, *, timed_out: bool) -> NoResponse:
        """Describe an error without aiohttp's message, which can contain the URL or the response."""
        sent, cause = self._has_connected, error.__cause__ or error
        # A connection that fails before the status has arrived is an outage, not a malformed response.
        malformed = (
            len(_skip_interim_responses(self._received)) >= len("HTTP/1.1 200")
            or len(self._received) >= MAX_RESPONSE_BYTES
            or (bool(self._received) and isinstance(error, aiohttp.ClientResponseError))
        )
        if timed_out:
            reason = f"no {'response' if sent else 'connection'} within {self._endpoint.timeout:g} s"
        elif malformed:
            reason = "the response is invalid or too long"
        elif isinstance(cause, OSError) and not isinstance(cause, aiohttp.ClientError):
            reason = f"{type(cause).__name__}: {cause}"
        elif sent:
            reason = "closed without a response"
        elif self._endpoint.proxy is not None:
            answer = f"HTTP {error.status}" if isinstance(error, aiohttp.ClientHttpProxyError) else "no valid response"
            reason = f"the proxy {self._endpoint.proxy.url} did not open a tunnel: {answer}"
        else:
            reason = f"cannot connect: {type(error).__name__}"
        return NoResponse(reason, sent, malformed)


def _skip_interim_responses(data: bytes) -> bytes:
    """Remove the complete 1xx responses. A proxy can send them before it finds that the endpoint is down."""
    while data.startswith(b"HTTP/1.1 1") and b"\r\n\r\n" in data:
        data = data.partition(b"\r\n\r\n")[2]
    return data


def _create_session(connector: _Connector) -> aiohttp.ClientSession:
    session = aiohttp.ClientSession(
        connector=connector,
        timeout=aiohttp.ClientTimeout(total=None),  # `Connection.post` has its own timeout.
        trust_env=False,  # Otherwise aiohttp would send the credentials in ~/.netrc.
        cookie_jar=aiohttp.DummyCookieJar(),
        auto_decompress=False,
        skip_auto_headers=["accept-encoding"],
        max_field_size=MAX_RESPONSE_BYTES,
        max_headers=_MAX_RESPONSE_HEADERS,
    )
    session.trace_configs.clear()  # Sentry adds hooks to every session. They record the URL, and add trace headers.
    return session
