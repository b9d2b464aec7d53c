"""The page: what is wrong, since when, why, and what to do. It shows what ``ops/`` reads, and has no SQL of its own.

:mod:`.site` answers a request and knows no framework; :mod:`.asgi` and Django's admin bring requests to it.
"""

from importlib.util import find_spec

from pillarbox.errors import MissingDependencyError

if missing := [name for name in ("babel", "jinja2", "starlette", "uvicorn") if find_spec(name) is None]:
    raise MissingDependencyError(f"The page needs {', '.join(missing)}.", fix="pip install 'pillarbox[dashboard]'")

from pillarbox.dashboard.asgi import Dashboard
from pillarbox.dashboard.messages import User
from pillarbox.dashboard.options import DashboardOptions

__all__ = ["Dashboard", "DashboardOptions", "User"]
