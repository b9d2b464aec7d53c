"""A web dashboard that shows an outbox's problems and lets operators fix them. It needs `pillarbox[dashboard]`.

Mount `Dashboard` in an ASGI application, or run `pillarbox dashboard`. Django's admin includes it automatically.
"""

from importlib.util import find_spec

from pillarbox.errors import MissingDependencyError

if _missing := [
    name for name in ("babel", "itsdangerous", "jinja2", "starlette", "uvicorn") if find_spec(name) is None
]:
    raise MissingDependencyError(
        f"The dashboard needs {', '.join(_missing)}.", fix="pip install 'pillarbox[dashboard]'"
    )

from pillarbox.ops.dashboard.asgi import Dashboard
from pillarbox.ops.dashboard.options import DashboardOptions, User

__all__ = ["Dashboard", "DashboardOptions", "User"]
