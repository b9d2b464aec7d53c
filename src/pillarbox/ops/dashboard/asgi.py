"""The dashboard as an ASGI application, protected by the login of the application that mounts it."""

from __future__ import annotations

import inspect
import re
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final, Protocol, runtime_checkable
from urllib.parse import quote

import anyio
from starlette import requests, responses
from starlette.concurrency import run_in_threadpool
from starlette.types import Receive, Scope, Send

from pillarbox.db.connections.credentials import Database
from pillarbox.errors import AuthenticationRequiredError, ConfigError
from pillarbox.ops.dashboard.http import MAX_FORM_BYTES, Request, Response, redirect
from pillarbox.ops.dashboard.options import DashboardOptions, User
from pillarbox.ops.dashboard.outbox_list import OutboxList, build_site
from pillarbox.ops.dashboard.site import Site
from pillarbox.support.config import Config, load_in_application
from pillarbox.support.config.models import DEFAULT_OUTBOX, OUTBOX_NAME_PATTERN

Login = Callable[[requests.Request], User | Awaitable[User | None] | None]

_MAX_THREADS: Final = 16
_BODY_TIMEOUT: Final = 20.0


@runtime_checkable
class Application(Protocol):
    """A `pillarbox.Pillarbox`. That class imports this package, so this package cannot import it."""

    def _settings(self) -> dict[str, Any]: ...


class Dashboard:
    """The dashboard, as an ASGI application to mount in Starlette, FastAPI or Litestar.

    It opens its own database connections when it receives its first request.

    Args:
        outbox: Your `pillarbox.Pillarbox`, whose database, broker, broker options and settings the dashboard then uses.
            Without one, pass the database's engine or URL. For several outboxes, pass a dictionary of them by name.
        login: A function that takes the Starlette request and returns a `User`, or None to deny access. It is called
            for every request, and can be async.
        secret: The key that signs the forms, at least 16 characters long. Use the same value in all processes.
        broker: With an engine or a URL, the broker's URL. The dashboard needs it to show the consumers' lag and to
            find events on the broker. Defaults to None.
        table_prefix: With an engine or a URL, the prefix of the outbox's tables. Defaults to no prefix.
        options: Further settings. Defaults to `DashboardOptions()`.

    Raises:
        AuthenticationRequiredError: `login` is not callable (PB-082).
        ConfigError: `outbox` or `secret` is invalid, or an application has a second broker or table prefix (PB-001).

    Example:
        >>> import secrets
        >>> from starlette.applications import Starlette
        >>> from pillarbox import Pillarbox
        >>> from pillarbox.ops.dashboard import User
        >>> def login(request):
        ...     name = request.session.get("user")
        ...     return User(name, "operator") if name else None
        >>> box = Pillarbox("sqlite:///shop.db", broker="database")
        >>> dashboard = Dashboard(box, login=login, secret=secrets.token_hex())
        >>> app = Starlette()
        >>> app.mount("/outbox", dashboard)
    """

    def __init__(
        self,
        outbox: Application | Database | Mapping[str, Application | Database],
        *,
        login: Login,
        secret: str,
        broker: str | None = None,
        table_prefix: str = "",
        options: DashboardOptions | None = None,
    ) -> None:
        if not callable(login):
            raise AuthenticationRequiredError("The dashboard's login must be a function.")

        self._login = login
        outboxes = outbox if isinstance(outbox, Mapping) else {DEFAULT_OUTBOX: outbox}
        if not outboxes or not all(re.fullmatch(OUTBOX_NAME_PATTERN, str(name)) for name in outboxes):
            fix = "Give each outbox a name of at most 20 lowercase letters, digits, hyphens and underscores."
            raise ConfigError(f"The outbox names {list(outboxes)} are not valid.", fix=fix)

        configs = {name: _load_config(outboxes[name], broker, table_prefix) for name in outboxes}
        self._adapter = AsgiAdapter(build_site(configs, options or DashboardOptions(), secret))

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            return

        request = requests.Request(scope, receive)
        result = await run_in_threadpool(self._login, request)
        user = await result if inspect.isawaitable(result) else result
        if user is not None and not isinstance(user, User):
            raise AuthenticationRequiredError(f"login returned a {type(user).__name__}, not a User or None.")

        response = await self._adapter.handle(request, user)
        await response(scope, receive, send)

    def close(self) -> None:
        """Close the dashboard's database connections. Call this when the application shuts down.

        Example:
            >>> dashboard = Dashboard("sqlite:///shop.db", login=lambda request: None, secret="a long random string")
            >>> dashboard.close()
        """
        self._adapter.site.close()


def _load_config(outbox: Application | Database | None, broker: str | None, table_prefix: str) -> Config:
    if outbox is None:
        raise ConfigError("The dashboard's database is None.", fix="Pass your Pillarbox, an engine or a URL.")
    if not isinstance(outbox, Application):
        return Config(database=outbox, broker=broker, table_prefix=table_prefix)

    if broker or table_prefix:
        raise ConfigError(
            "The dashboard takes its broker and its table prefix from the application.",
            fix="Remove `broker` and `table_prefix` from Dashboard(...).",
        )

    return load_in_application(outbox._settings())


class AsgiAdapter:
    """Runs the dashboard (`Site`) with its own thread limit, so a slow database cannot use up the app's threads."""

    def __init__(self, site: Site | OutboxList) -> None:
        self.site = site
        self._threads = anyio.CapacityLimiter(_MAX_THREADS)

    async def handle(self, request: requests.Request, user: User | None) -> responses.Response:
        scope = request.scope
        path = scope["path"].removeprefix(scope.get("root_path", "")).strip("/")

        raw_path, _, _ = (scope.get("raw_path") or b"").partition(b"?")
        _, _, last_segment = raw_path.rpartition(b"/")
        is_folder = not path or (isinstance(self.site, OutboxList) and path in self.site.sites)
        if last_segment and is_folder:  # Redirect /outbox to /outbox/, because the pages use relative links.
            return to_starlette(redirect(f"./{quote(last_segment, safe='%')}/"))

        body = b""
        if user and request.method == "POST":
            try:
                body = await _read_body(request)
            except (TimeoutError, requests.ClientDisconnect):
                return to_starlette(Response(408))

        query = scope["query_string"].decode(errors="replace")
        site_request = Request(
            method=request.method, path=path, query=query, headers=request.headers, user=user, body=body
        )
        response = await anyio.to_thread.run_sync(self.site.handle, site_request, limiter=self._threads)
        return to_starlette(response)


def to_starlette(response: Response) -> responses.Response:
    return responses.Response(response.body, response.status, response.headers)


async def _read_body(request: requests.Request) -> bytes:
    body = bytearray()
    with anyio.fail_after(_BODY_TIMEOUT):
        async for chunk in request.stream():
            body += chunk
            if len(body) > MAX_FORM_BYTES:
                break
    return bytes(body)
