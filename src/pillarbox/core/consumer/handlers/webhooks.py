"""The requests of `Consumer.send_webhooks`, signed according to Standard Webhooks. Needs the ``webhooks`` extra.

A handler sends them, and not the relay, because a consumer already has retries, order and fairness. In exchange, a long
outage creates dead letters. Private addresses are allowed: only the application's code names a URL, and many receivers
are internal. With ``https://``, the certificate check defeats DNS rebinding.
"""

from __future__ import annotations

import asyncio
import base64
import io
import os
import ssl
import threading
import time
from concurrent.futures import Future, wait
from contextlib import suppress
from datetime import UTC
from email.utils import parsedate_to_datetime
from http.client import responses
from typing import Final
from urllib.parse import quote
from urllib.request import getproxies, proxy_bypass

import msgspec

from pillarbox.brokers.loop_thread import LoopThread
from pillarbox.core.consumer.handlers.decoding import Received
from pillarbox.errors import ConfigError, RetryLaterError, WebhookFailedError
from pillarbox.events.codec import JSON, format_utc, is_json
from pillarbox.events.webhook_signing import decode_secrets, sign
from pillarbox.support.certificates import create_verifying_context
from pillarbox.support.process.dependencies import explain_missing_module

with explain_missing_module("aiohttp", "send_webhooks", "pillarbox[webhooks]"):
    import aiohttp
    from yarl import URL

_MIN_SECRET_BYTES: Final = 24  # Required by Standard Webhooks.
_MAX_RETRY_AFTER: Final = 3_600.0
_MAX_HEADERS: Final = 128
_MAX_HEADER_BYTES: Final = 16_384
_LOCAL_HOSTS: Final = ("localhost", "127.0.0.1", "::1")


class Endpoint:
    """Sends signed requests. No error contains the URL's path or a response's text, which may repeat a secret."""

    def __init__(self, name: str, url: str, secret: str, authorization: str | None, timeout: float) -> None:
        owner = f"the webhook endpoint {name!r}"
        self._url = _parse_url(url, ("https", "http"), f"The URL of {owner}")
        self._proxy = _find_proxy(self._url)
        self._keys = decode_secrets(secret, owner, min_bytes=_MIN_SECRET_BYTES)
        self._headers = {"user-agent": "Pillarbox", "content-type": JSON}
        if authorization is not None:
            value = authorization.strip()
            self._headers["authorization"] = value
            is_valid = value and value.isascii() and value.isprintable()
            if "@" in self._url.raw_authority or not is_valid:
                raise ConfigError(
                    f"The `authorization` of {owner} is invalid, or its URL has credentials too.",
                    fix="Use one line of ASCII text, such as `Bearer TOKEN`, and a URL without a user.",
                )

        if not 0 < timeout < float("inf"):
            raise ConfigError(f"The timeout of {owner} is {timeout}.", fix="Pass a positive number of seconds.")

        self._timeout = timeout
        self._tls: ssl.SSLContext | bool = True  # aiohttp's default
        if self._url.scheme != "http":
            self._tls = create_verifying_context()
        self._loops_by_process_id: dict[int, LoopThread] = {}
        self._lock = threading.Lock()

    def send(self, event: Received[bytes]) -> None:
        request = self._start_request(event)
        try:
            while not request.done():  # A shutdown or `handler_timeout` can interrupt a thread only between waits.
                wait([request], 0.1)
            request.result()
        finally:
            request.cancel()

    async def send_async(self, event: Received[bytes]) -> None:
        await asyncio.wrap_future(self._start_request(event))

    def _start_request(self, event: Received[bytes]) -> Future[None]:
        """Start a request on the endpoint's own event loop, where a DNS lookup that hangs blocks no other endpoint."""
        with self._lock:
            loop = self._loops_by_process_id.get(os.getpid())
            if loop is None:
                loop = LoopThread("pillarbox-webhooks")
                self._loops_by_process_id[os.getpid()] = loop

        return loop.start(self._request(event))

    async def _request(self, event: Received[bytes]) -> None:
        try:
            async with asyncio.timeout(self._timeout):
                status, retry_after = await self._post(event)
        except (aiohttp.ClientError, OSError) as error:
            problem = _describe_error(error, self._timeout)
        else:
            if 200 <= status < 300:
                return

            problem = f"HTTP {status} {responses.get(status, '')}".strip()
            if 300 <= status < 400:
                problem += " (redirects are not followed)"
            if seconds := _parse_retry_after(retry_after):
                raise RetryLaterError(f"The endpoint asks to wait for {seconds:.0f} s: {problem}.", seconds=seconds)

        raise WebhookFailedError(f"The endpoint did not accept the webhook: {problem}.")  # without aiohttp's exception

    async def _post(self, event: Received[bytes]) -> tuple[int, str]:
        """Post an event, and return the response's status and ``Retry-After`` header. Its body is never read.

        Each request uses a new connection, so that a surplus response cannot confirm the next event.
        """
        # Dots separate the ID, the timestamp and the body in the signed text.
        webhook_id = quote(event.id).replace(".", "%2E")
        timestamp = str(int(time.time()))
        body = _build_body(event)
        signature = " ".join(sign(self._keys, webhook_id, timestamp, body))
        headers = {"webhook-id": webhook_id, "webhook-timestamp": timestamp, "webhook-signature": signature}

        async with aiohttp.ClientSession(
            headers=self._headers,
            timeout=aiohttp.ClientTimeout(total=None),
            trust_env=False,  # Otherwise aiohttp would send the credentials in ~/.netrc.
            auto_decompress=False,
            max_headers=_MAX_HEADERS,
            max_field_size=_MAX_HEADER_BYTES,
        ) as session:
            session.trace_configs.clear()  # Sentry adds hooks to every session, which record the URL.
            async with session.post(
                self._url,
                headers=headers,
                data=io.BytesIO(body),
                allow_redirects=False,
                proxy=self._proxy,
                ssl=self._tls,
            ) as response:
                return response.status, response.headers.get("retry-after", "")


def _build_body(event: Received[bytes]) -> bytes:
    """Put the payload into an envelope. Only the body is signed, so a payload must never add or replace its fields."""
    envelope = {"type": event.type, "timestamp": format_utc(event.occurred_at), "schemaVersion": event.version}
    if is_json(event.content_type):
        with suppress(msgspec.DecodeError, UnicodeError, RecursionError):  # Then it is sent like any other bytes.
            data = msgspec.json.decode(event.payload.decode(), type=msgspec.Raw)  # exactly one value, unchanged
            return msgspec.json.encode({**envelope, "data": data})

    encoded = base64.b64encode(event.payload).decode()
    return msgspec.json.encode({**envelope, "contentType": event.content_type, "dataBase64": encoded})


def _parse_url(text: str, schemes: tuple[str, ...], description: str) -> URL:
    with suppress(ValueError):  # Its message may contain the URL.
        text = text.strip()
        url = URL(text, encoded=True)  # Normalizing the URL could invalidate a token in it.
        is_encoded = text.isascii() and text.isprintable() and " " not in text
        if url.scheme in schemes and url.host and url.port and is_encoded:
            return url

    raise ConfigError(
        f"{description} is invalid.", fix=f"Start it with {schemes[0]}://, and encode spaces and non-ASCII characters."
    )


def _find_proxy(url: URL) -> URL | None:
    proxies = getproxies()
    variable = url.scheme if url.scheme in proxies else "all"
    if variable not in proxies or url.host in _LOCAL_HOSTS or proxy_bypass(f"{url.raw_host}:{url.port}"):
        return None

    text = proxies[variable]
    if "://" not in text:
        text = f"http://{text}"
    return _parse_url(text, ("http",), f"The proxy in {variable.upper()}_PROXY")


def _describe_error(error: Exception, timeout: float) -> str:
    match error:
        case aiohttp.ClientConnectorError():  # It names only the host and the port.
            return str(error)
        case TimeoutError():
            return f"no response within {timeout:g} s"
        case aiohttp.ClientHttpProxyError():
            return f"the proxy responded with HTTP {error.status}"
        case aiohttp.ClientResponseError():
            return "the response is invalid or too long"
        case _:
            return type(error).__name__


def _parse_retry_after(value: str) -> float:
    """Return the seconds that a ``Retry-After`` header asks for, or 0 if it is missing or invalid.

    >>> [_parse_retry_after(value) for value in ("120", "9" * 999, "Fri, 01 Jan 2100 00:00:00 GMT", "-1", "nan", "")]
    [120.0, 3600.0, 3600.0, 0.0, 0.0, 0.0]
    """
    try:
        if value.replace(".", "", 1).isdecimal():
            seconds = float(value)
        else:
            date = parsedate_to_datetime(value)
            seconds = date.replace(tzinfo=date.tzinfo or UTC).timestamp() - time.time()
    except (ValueError, OverflowError):
        return 0.0

    return min(max(seconds, 0.0), _MAX_RETRY_AFTER)
