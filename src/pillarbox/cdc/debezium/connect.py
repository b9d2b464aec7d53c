"""One connector on Kafka Connect (3.7 or newer), through its REST interface."""

from __future__ import annotations

import base64
import json
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from http import HTTPStatus
from http.client import HTTPException
from typing import Any, Final
from urllib.parse import quote, unquote, urlsplit

from pillarbox.brokers.url import TLS_OPTIONS, load_tls_context, open_url, parse_broker_url, refuse_tls_options
from pillarbox.errors import ConnectorFailedError, InvalidUrlError, KafkaConnectUnavailableError
from pillarbox.masking import mask_url, mask_whole_url

DEADLINE: Final = 90.0
"""Seconds for an answer, and for a connector to start or stop."""

_PAUSE: Final = 0.1


@dataclass(frozen=True, slots=True)
class State:
    """As Connect words it: RUNNING, PAUSED, STOPPED, FAILED, … A connector is RUNNING also when its task has failed.

    ``task`` is None while there is none; ``failure`` has the exceptions of a stack trace without their frames.
    """

    connector: str
    task: str | None = None
    worker: str = ""
    failure: str = ""


class Connect:
    """A cluster at ``http[s]://[user:password@]host:port``. Raises InvalidUrlError (PB-002).

    An https URL takes the options ``ca``, ``cert``, ``key`` and ``verify``, as broker URLs do.

    Calls raise KafkaConnectUnavailableError (PB-112), or ConnectorFailedError (PB-113) with Connect's own words.
    """

    def __init__(self, url: str) -> None:
        self.shown = mask_whole_url(url)
        try:
            parts = urlsplit(url)
            if parts.scheme not in ("http", "https") or not parts.hostname or parts.port == 0:
                raise ValueError("no scheme or no host")
        except ValueError as error:
            raise InvalidUrlError(
                f"{self.shown!r} is no URL of Kafka Connect.", fix="Write http://host:8083."
            ) from error
        options = parse_broker_url(url, example="http://host:8083", default_port=8083)
        if unknown := sorted(options.options.keys() - TLS_OPTIONS):
            raise InvalidUrlError(
                f"{options.redacted} has an unknown option {unknown[0]!r}.", fix=f"Use {', '.join(TLS_OPTIONS)}."
            )
        if parts.scheme == "http":
            refuse_tls_options(options, fix="Write https://, or remove the option.")
        self._tls = load_tls_context(options).current() if parts.scheme == "https" else None
        self._base = f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}{parts.path.rstrip('/')}"
        self._login = parts.username and unquote(f"{parts.username}:{parts.password or ''}").encode()

    def is_ready(self) -> bool:
        """Whether the worker has merge_ranges its group and takes requests (Kafka 3.9 or newer)."""
        try:
            return self.call("GET", "/health") is not None
        except (KafkaConnectUnavailableError, ConnectorFailedError):
            return False

    def plugins(self) -> dict[str, str]:
        """The versions of the installed connectors, converters and transforms, by class."""
        found = self.call("GET", "/connector-plugins?connectorsOnly=false")
        if not isinstance(found, list):
            raise KafkaConnectUnavailableError(
                f"{self.shown} lists no plugins: it is still starting, or it is not Connect."
            )
        return {one["class"]: one.get("version", "") for one in found}

    def call(self, method: str, path: str, body: object = None) -> Any:
        """The answer's JSON; None if there is nothing at ``path`` to get. Waits for a rebalance to end."""
        deadline = time.monotonic() + DEADLINE
        while _is_rebalancing(*(answer := self._request(method, path, body))) and time.monotonic() < deadline:
            time.sleep(_PAUSE)
        code, text = answer
        if code in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
            raise KafkaConnectUnavailableError(
                f"{self.shown} refuses the login (HTTP {code}).", fix="Write http://user:password@host:8083."
            )
        try:
            found = json.loads(text or "null")
        except ValueError as error:
            raise KafkaConnectUnavailableError(
                f"{self.shown} does not answer as Kafka Connect (HTTP {code})."
            ) from error
        if code == HTTPStatus.NOT_FOUND and method == "GET":
            return None
        if code >= HTTPStatus.MULTIPLE_CHOICES:
            words = found.get("message") if isinstance(found, dict) else found
            raise ConnectorFailedError(f"Connect refused {method} {path} (HTTP {code}): {mask_url(str(words), 1_000)}")
        return found

    def _request(self, method: str, path: str, body: object) -> tuple[int, bytes]:
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(self._base + path, data, {"Content-Type": "application/json"}, method=method)
        if self._login:
            request.add_unredirected_header("Authorization", f"Basic {base64.b64encode(self._login).decode()}")
        try:
            with open_url(request, timeout=DEADLINE, context=self._tls) as answer:
                return answer.status, answer.read()
        except urllib.error.HTTPError as refusal:
            with refusal:
                return refusal.code, refusal.read()
        except (OSError, HTTPException) as error:
            raise KafkaConnectUnavailableError(
                f"{self.shown} does not answer: {getattr(error, 'reason', error)}."
            ) from error


def _is_rebalancing(code: int, text: bytes) -> bool:
    """Any connector that comes or goes causes one. For some requests Connect reports it as an internal error."""
    return code == HTTPStatus.CONFLICT or (code == HTTPStatus.INTERNAL_SERVER_ERROR and b"a rebalance is" in text)


@dataclass(frozen=True, slots=True)
class Connector:
    """The connector of this name, whether it exists or not."""

    connect: Connect
    name: str

    def settings(self) -> dict[str, str] | None:
        """What it was registered with; None if it was not."""
        found: dict[str, str] | None = self._call("GET", "/config")
        return found

    def state(self) -> State | None:
        """None if Connect does not know it."""
        found = self._call("GET", "/status")
        if found is None:
            return None
        whole, task = found["connector"], next(iter(found["tasks"]), dict[str, str]())
        trace = task.get("trace") or whole.get("trace") or ""
        failure = " ".join(mask_url(line, 1_500) for line in trace.splitlines() if not line.startswith("\t"))
        return State(whole["state"], task.get("state"), (task or whole)["worker_id"], failure)

    def offset(self) -> dict[str, Any] | None:
        """Where it would go on after a crash; workers store that every ``offset.flush.interval.ms``."""
        found = self._call("GET", "/offsets")
        return found["offsets"][0]["offset"] if found and found["offsets"] else None

    def create(self, settings: Mapping[str, str]) -> None:
        """Make it, stopped."""
        self.connect.call(
            "POST", "/connectors", {"name": self.name, "config": dict(settings), "initial_state": "STOPPED"}
        )

    def configure(self, settings: Mapping[str, str]) -> None:
        """Replace its settings; those that Connect refuses change nothing."""
        self._call("PUT", "/config", dict(settings))

    def start(self) -> None:
        """Resume it, and wait until its task runs."""
        self._call("PUT", "/resume")
        self._wait(self.runs, "start")

    def runs(self) -> bool:
        """Whether its task runs; ConnectorFailedError (PB-113) if that has failed."""
        state = self.state()
        if state is not None and state.failure:
            raise ConnectorFailedError(f"The connector {self.name} has failed: {state.failure}")
        return state is not None and state.task == "RUNNING"

    def stop(self) -> None:
        """End its task, which stores its offset."""
        self._call("PUT", "/stop")
        self._wait(lambda: (now := self.state()) is not None and (now.connector, now.task) == ("STOPPED", None), "stop")

    def forget_offset(self) -> None:
        """Of a stopped connector: it begins with a snapshot again."""
        self._call("DELETE", "/offsets")

    def delete(self) -> None:
        """With its offset, which would otherwise wait for the next connector of this name."""
        self.stop()
        self.forget_offset()
        self._call("DELETE", "")

    def _call(self, method: str, path: str, body: object = None) -> Any:
        return self.connect.call(method, f"/connectors/{quote(self.name, safe='')}{path}", body)

    def _wait(self, condition: Callable[[], bool], what: str) -> None:
        deadline = time.monotonic() + DEADLINE
        while not condition():
            if time.monotonic() > deadline:
                raise ConnectorFailedError(f"The connector {self.name} did not {what} within {DEADLINE:g} s.")
            time.sleep(_PAUSE)
