"""The server for `pillarbox dashboard`. It listens only on loopback, and prints single-use login URLs."""

from __future__ import annotations

import hmac
import re
import secrets
import socket
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from typing import Final

import uvicorn
from starlette import requests, responses
from starlette.types import ASGIApp, Receive, Scope, Send

from pillarbox.errors import AuthenticationRequiredError, ListenError
from pillarbox.ops.dashboard.asgi import AsgiAdapter, to_starlette
from pillarbox.ops.dashboard.http import Response, redirect
from pillarbox.ops.dashboard.options import DashboardOptions, User
from pillarbox.ops.dashboard.outbox_list import OutboxList, build_site
from pillarbox.ops.dashboard.site import Site
from pillarbox.support.config import Config
from pillarbox.support.listen_address import ListenAddress
from pillarbox.support.process.background_work import create_thread
from pillarbox.support.text.commands import OPTIONS, PROGRAM, running_as
from pillarbox.support.text.i18n import gettext

SESSION_SECONDS: Final = 8 * 3600
_MAX_SESSIONS: Final = 50
_LOOPBACK_ADDRESSES: Final = ("127.0.0.1", "localhost", "::1")
# Any port is allowed, because an SSH tunnel can forward from a different port.
_LOOPBACK_HOST: Final = re.compile(r"(?:127\.0\.0\.1|localhost|\[::1\])(?::[0-9]{1,5})?", re.I)
_LOGIN_HINT: Final = gettext(
    "Open the most recent URL that the command printed in its terminal. Each URL works only once."
)


class TokenLogin:
    """An ASGI application that logs users in with single-use URLs. It passes the path of each new URL to `announce`.

    Browsers send a cookie to every port of a host. The dashboard is therefore served under a random path, and its
    cookie is limited to that path, so that other servers on this machine do not receive it.
    """

    def __init__(
        self, site: Site | OutboxList, user: User, announce: Callable[[str], None], session_seconds: float
    ) -> None:
        self._adapter = AsgiAdapter(site)
        self._user = user
        self._announce = announce
        self._session_seconds = session_seconds
        self._root = f"/{secrets.token_hex(6)}"
        self._command = PROGRAM.get(), OPTIONS.get()  # The server's thread does not inherit these.
        self._sessions: dict[str, float] = {}  # session ID -> Unix time when it expires
        self._issue_token()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        request = requests.Request({**scope, "root_path": self._root}, receive)
        token = request.query_params.get("token", "").encode()
        if not _LOOPBACK_HOST.fullmatch(request.headers.get("host", "")):
            # Prevent DNS rebinding: a site whose name resolves to 127.0.0.1 could otherwise read the responses.
            response = to_starlette(Response(400, b"Invalid Host header. Use localhost, 127.0.0.1 or [::1]."))
        elif request.method == "GET" and hmac.compare_digest(token, self._token.encode()):
            response = self._start_session()
        else:
            session_id = request.cookies.get("pillarbox", "")
            logged_in = time.time() < self._sessions.get(session_id, 0.0)
            user = self._user if logged_in else None
            with running_as(*self._command):
                response = await self._adapter.handle(request, user)

        await response(scope, receive, send)

    def _start_session(self) -> responses.Response:
        session_id = secrets.token_urlsafe(32)
        expires_at = time.time() + self._session_seconds
        sessions = [*self._sessions.items(), (session_id, expires_at)]
        self._sessions = dict(sessions[-_MAX_SESSIONS:])
        self._issue_token()

        response = to_starlette(redirect(f"{self._root}/"))
        response.set_cookie("pillarbox", session_id, path=self._root, httponly=True, samesite="lax")
        return response

    def _issue_token(self) -> None:
        self._token = secrets.token_urlsafe(24)
        self._announce(f"{self._root}/?token={self._token}")


@contextmanager
def serving(
    outboxes: Mapping[str, Config],
    options: DashboardOptions,
    user: User,
    address: ListenAddress,
    announce: Callable[[str], None],
    session_seconds: float = SESSION_SECONDS,
    configured: Mapping[str, Config] | None = None,
) -> Iterator[None]:
    """Serve the dashboard until the `with` block ends.

    `announce` receives each new login URL. `session_seconds` is how long a browser stays logged in.
    For `configured`, see `build_site`.

    Raises:
        AuthenticationRequiredError: `address` is not a loopback address (PB-082).
        ListenError: The server cannot listen on `address` (PB-080).
    """
    if address.host not in _LOOPBACK_ADDRESSES:
        raise AuthenticationRequiredError(
            f"Without an application's login, the dashboard listens only on loopback, not on {address}."
        )

    site = build_site(outboxes, options, secrets.token_hex(), _LOGIN_HINT, configured)
    with closing(site), _listen(address) as listener:
        if isinstance(site, Site):
            site.sources.status()  # raises configuration errors now instead of on the first request

        bound_port = listener.getsockname()[1]
        bound = ListenAddress(address.host, bound_port)
        app = TokenLogin(site, user, lambda path: announce(f"http://{bound}{path}"), session_seconds)
        with running(app, listener):
            yield


@contextmanager
def running(app: ASGIApp, listener: socket.socket) -> Iterator[None]:
    """Run the server in a thread. The access log is disabled, because it would contain tokens and search terms."""
    settings = uvicorn.Config(
        app,
        lifespan="off",
        ws="none",
        log_config=None,
        log_level="warning",
        access_log=False,
        server_header=False,
        proxy_headers=False,
        timeout_graceful_shutdown=10,
    )

    server = uvicorn.Server(settings)
    thread = create_thread(target=server.run, args=([listener],), name="pillarbox-dashboard", daemon=True)
    thread.start()
    try:
        yield
    finally:
        server.should_exit = True
        thread.join(15)


def _listen(address: ListenAddress) -> socket.socket:
    family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
    try:
        listener = socket.create_server((address.host, address.port), family=family)
    except OSError as error:
        raise ListenError(f"Cannot listen on {address}: {error.strerror or error}.") from error

    # Nagle's algorithm would delay a response's body by 40 ms, until the client acknowledges the headers.
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return listener
