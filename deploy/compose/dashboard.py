"""The dashboard of compose.yaml, behind HTTP Basic authentication.

`pillarbox dashboard` listens only on the loopback interface, which is not reachable from outside a container.
"""

import base64
import os
import secrets

from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.middleware.trustedhost import TrustedHostMiddleware
from starlette.requests import Request
from starlette.responses import PlainTextResponse
from starlette.routing import Mount, Route
from starlette.types import Receive, Scope, Send

from pillarbox.ops.dashboard import Dashboard, User

AUTHORIZATION = b"Basic " + base64.b64encode(f"admin:{os.environ['DASHBOARD_PASSWORD']}".encode())


def login(request: Request) -> User | None:
    is_valid = secrets.compare_digest(request.headers.get("authorization", "").encode(), AUTHORIZATION)
    return User("admin", "operator") if is_valid else None


dashboard = Dashboard(
    os.environ["PILLARBOX_DATABASE"],
    broker=os.environ["PILLARBOX_BROKER"],
    login=login,
    secret=secrets.token_hex(),  # several dashboard processes would need the same secret
)


async def ask_for_password(scope: Scope, receive: Receive, send: Send) -> None:
    if login(Request(scope)):
        await dashboard(scope, receive, send)
    else:
        challenge = PlainTextResponse("Log in as admin.", 401, {"WWW-Authenticate": 'Basic realm="Pillarbox"'})
        await challenge(scope, receive, send)


app = Starlette(
    routes=[Route("/health", PlainTextResponse("ok")), Mount("/", ask_for_password)],
    middleware=[Middleware(TrustedHostMiddleware, allowed_hosts=["localhost", "127.0.0.1"])],
)
