"""The libraries that ``python -m bench peers`` compares: Pillarbox and its peers, the similar Python libraries.

Each ``with_<library>`` module runs in a child process (``bench.processes.peer``) and has three coroutine functions:

- ``install(database)`` creates the library's tables.
- ``open_writer(database, queue)`` returns a `Write` function.
- ``relay(database, broker, queue, settings)`` publishes the events to a RabbitMQ queue until the process is killed.

The peers' environment imports this module too, so it uses only the standard library.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

KEYS = 1_000

Write = Callable[[range], Awaitable[None]]
"""Adds the events with these numbers through the library's public API, and commits them in one transaction."""


def payload_of(number: int) -> dict[str, Any]:
    """Return the payload of an event. It is about 300 bytes of JSON."""
    return {"number": number, "text": "x" * 270}


def key_of(number: int) -> str:
    """Return the ordering key of an event."""
    return str(number % KEYS)
