"""Look up schemas for a consumer, without letting the registry delay its other events.

Confluent's deserializer calls its client in the caller's thread, and repeats a failed request for every record. It gets
a `SchemaLookups` instead, which runs each request in a background thread and waits for it only briefly.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

from sqlalchemy.util.concurrency import await_only, in_greenlet

from pillarbox.errors import SchemaLookupError
from pillarbox.support.process.background_work import create_thread

WAIT_SECONDS: Final = 1.0
"""How long after the start of a lookup callers wait for it. The lookup itself continues."""
FAILURE_SECONDS: Final = 5.0
"""After a failure, that lookup is not repeated for this long, and no caller waits for any lookup."""
MAX_RUNNING: Final = 4
ABANDON_SECONDS: Final = 60.0
"""A server can evade the client's timeout by responding very slowly. After this time, another lookup may start."""
_ASYNC_CHECK_SECONDS: Final = 0.005

Request = tuple[Any, ...]
"""The name of a method of Confluent's client, and its arguments."""


@dataclass(slots=True)
class _Lookup:
    wait_until: float
    expires_at: float
    problem: str = "it has not answered yet"
    finished: threading.Event = field(default_factory=threading.Event)


class SchemaLookups:
    """The methods of Confluent's client that its deserializer calls. They are thread-safe, and raise PB-190."""

    def __init__(self, get_client: Callable[[], Any]) -> None:
        self._get_client = get_client
        self._answers: dict[Request, Any] = {}  # Schemas never change, so at most all of the registry's are kept.
        self._lookups: dict[Request, _Lookup] = {}  # The running and the recently failed ones.
        self._no_waiting_until = 0.0
        self._lock = threading.Lock()

    def add_schema(self, schema_id: int, schema: Any) -> None:
        self._answers["get_schema", schema_id] = schema

    def get_schema(self, schema_id: int, *_: object, **__: object) -> Any:
        return self._get(("get_schema", schema_id))

    def get_schema_by_guid(self, guid: str, *_: object, **__: object) -> Any:
        return self._get(("get_schema_by_guid", guid))

    def get_version(self, subject_name: str, version: int, deleted: bool = False, *_: object, **__: object) -> Any:
        return self._get(("get_version", subject_name, version, deleted))

    def _get(self, request: Request) -> Any:
        problem = "too many other lookups are running"
        if request not in self._answers:
            lookup = self._find_or_start(request)
            if lookup is not None:
                self._wait_for(lookup)
                problem = lookup.problem

        if request not in self._answers:
            _method, identifier, *_ = request
            raise SchemaLookupError(f"The registry did not return the schema {identifier!r:.200}: {problem}.")

        return self._answers[request]

    def _find_or_start(self, request: Request) -> _Lookup | None:
        with self._lock:
            now = time.monotonic()
            self._lookups = {other: lookup for other, lookup in self._lookups.items() if lookup.expires_at > now}

            running = sum(not lookup.finished.is_set() for lookup in self._lookups.values())
            if request not in self._lookups and running < MAX_RUNNING:
                lookup = _Lookup(wait_until=now + WAIT_SECONDS, expires_at=now + ABANDON_SECONDS)
                create_thread(target=self._run, args=(request, lookup), name="pillarbox-registry", daemon=True).start()
                self._lookups[request] = lookup

            return self._lookups.get(request)

    def _wait_for(self, lookup: _Lookup) -> None:
        """Wait only while the registry works. Otherwise a thousand unknown IDs would occupy every worker in turn."""
        while not lookup.finished.is_set():
            now = time.monotonic()
            if now < self._no_waiting_until:
                return

            if now >= lookup.wait_until:
                self._no_waiting_until = now + FAILURE_SECONDS
            elif in_greenlet():  # The caller is an async consumer, whose event loop must keep running.
                await_only(asyncio.sleep(_ASYNC_CHECK_SECONDS))
            else:
                lookup.finished.wait(lookup.wait_until - now)

    def _run(self, request: Request, lookup: _Lookup) -> None:
        method, *arguments = request
        try:
            client = self._get_client()
            answer = getattr(client, method)(*arguments)
            if not getattr(answer, "schema", answer).schema_str:
                client.clear_caches()  # It would return the same response forever.
                raise ValueError("the response contains no schema")

            self._answers[request] = answer
        except Exception as error:  # noqa: BLE001 - `_get` raises it. The client passes on the HTTP library's errors.
            lookup.problem = describe_error(error)
            retry_at = time.monotonic() + FAILURE_SECONDS
            lookup.expires_at = retry_at
            self._no_waiting_until = retry_at

        lookup.finished.set()


def describe_error(error: Exception) -> str:
    status = getattr(error, "http_status_code", None)  # The client puts it last, where a long message would lose it.
    kind = f"HTTP {status}" if status else type(error).__name__
    return f"{kind}: {error!s:.300}".rstrip(".")
