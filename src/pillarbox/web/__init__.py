"""The page: what is wrong, since when, why, and what to do. It shows what ``ops/`` reads, and has no SQL of its own.

:mod:`.site` answers a request and knows no framework; :mod:`.asgi` and Django's admin bring requests to it.
"""

from importlib.util import find_spec

from ..errors import MissingDriver

if missing := [name for name in ("jinja2", "starlette", "uvicorn") if find_spec(name) is None]:
    raise MissingDriver(f"The page needs {', '.join(missing)}.", fix="pip install 'pillarbox[web]'")

from .asgi import Page
from .messages import User
from .options import PageOptions

__all__ = ["Page", "PageOptions", "User"]
