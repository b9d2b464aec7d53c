"""The page as an ASGI application, behind the login of the application that mounts it."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable
from typing import Final
from urllib.parse import quote

import anyio
from starlette import requests, responses
from starlette.concurrency import run_in_threadpool
from starlette.types import Receive, Scope, Send

from pillarbox.dashboard.messages import MOST_BYTES, Request, Response, User, redirect
from pillarbox.dashboard.options import DashboardOptions
from pillarbox.dashboard.site import Site
from pillarbox.db.credentials import Database
from pillarbox.errors import AuthenticationRequiredError
from pillarbox.relay_factory import config_for

Login = Callable[[requests.Request], User | Awaitable[User | None] | None]

_THREADS: Final = 16
_BODY_SECONDS: Final = 20.0


class Dashboard:
    """The page of one outbox: ``app.mount("/outbox", Dashboard(engine, login=who, secret=…))``.

    ``login`` gets Starlette's request and returns a :class:`.User`, or None to keep them out; it may be async, and is
    asked at each request. ``secret`` signs the forms: the same in all processes. ``broker`` is needed to read events
    back and to replay what consumers gave up. The page has connections of its own, from its first request on.

    Raises AuthenticationRequiredError (PB-082), ConfigError (PB-001).

    >>> import secrets
    >>> page = Dashboard("sqlite:///shop.db", login=lambda request: None, secret=secrets.token_hex())
    >>> page.close()
    """

    def __init__(
        self,
        database: Database,
        *,
        login: Login,
        secret: str,
        broker: str | None = None,
        table_prefix: str = "",
        options: DashboardOptions | None = None,
    ) -> None:
        if not callable(login):
            raise AuthenticationRequiredError("The page's login is no function.")
        self._login = login
        self._adapter = Adapter(Site(config_for(database, broker, table_prefix), options or DashboardOptions(), secret))

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            return
        request = requests.Request(scope, receive)
        found = await run_in_threadpool(self._login, request)
        user = await found if inspect.isawaitable(found) else found
        if user is not None and not isinstance(user, User):
            raise AuthenticationRequiredError(f"The page's login returned a {type(user).__name__}, not a User or None.")
        await (await self._adapter.answer(request, user))(scope, receive, send)

    def close(self) -> None:
        """Close its connections."""
        self._adapter.site.close()


class Adapter:
    """Runs a site on threads of its own, so that a database that hangs takes none from the host."""

    def __init__(self, site: Site) -> None:
        self.site = site
        self._threads = anyio.CapacityLimiter(_THREADS)

    async def answer(self, request: requests.Request, user: User | None) -> responses.Response:
        scope = request.scope
        path = scope["path"].removeprefix(scope.get("root_path", "")).strip("/")
        last = (scope.get("raw_path") or b"").partition(b"?")[0].rpartition(b"/")[2]
        if last and not path:  # relative links need the slash
            return outgoing(redirect(f"./{quote(last, safe='%')}/"))
        try:
            body = await _body(request) if user and request.method == "POST" else b""
        except (TimeoutError, requests.ClientDisconnect):
            return outgoing(Response(408))
        ours = Request(
            request.method, path, scope["query_string"].decode(errors="replace"), request.headers, user, body
        )
        return outgoing(await anyio.to_thread.run_sync(self.site.answer, ours, limiter=self._threads))


def outgoing(response: Response) -> responses.Response:
    return responses.Response(response.body, response.status, response.headers)


async def _body(request: requests.Request) -> bytes:
    body = bytearray()
    with anyio.fail_after(_BODY_SECONDS):
        async for part in request.stream():
            body += part
            if len(body) > MOST_BYTES:
                break
    return bytes(body)
