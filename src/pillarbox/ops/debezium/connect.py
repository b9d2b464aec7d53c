"""Call the REST API of Kafka Connect 3.7 and later, and compile Pillarbox's plugin for Kafka Connect workers."""

from __future__ import annotations

import base64
import json
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from http import HTTPStatus
from http.client import HTTPException
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final
from urllib.parse import quote, urlsplit
from zipfile import ZipFile

from pillarbox.brokers.credentials import PASSWORD_FILE, load_password, load_tls_context, refuse_tls_options
from pillarbox.brokers.url import TLS_OPTIONS, parse_broker_url, refuse_unknown_options
from pillarbox.errors import ConfigError, ConnectorFailedError, InvalidUrlError, KafkaConnectUnavailableError
from pillarbox.support.http import add_proxy_advice, open_url
from pillarbox.support.text.masking import mask_text, mask_whole_url

TIMEOUT: Final = 90.0
"""Seconds to wait for a response, and for a connector to start or stop."""

PLUGIN_CLASS: Final = "pillarbox.RelayHeaders"
PLUGIN_SOURCE: Final = Path(__file__).with_name("RelayHeaders.java")

_POLL_INTERVAL: Final = 0.1
_RESTART_TIMEOUT: Final = 30.0  # seconds for a worker to begin a restart
_SERVICE_FILE: Final = "META-INF/services/org.apache.kafka.connect.transforms.Transformation"
_BUILD_FIX: Final = "Install JDK 17 or newer, and pass the directory with Kafka's connect-api and jackson-core jars."

_MAX_COMPILER_OUTPUT_LENGTH: Final = 500


@dataclass(frozen=True, slots=True)
class ConnectorState:
    """The state of a connector, as Kafka Connect reports it.

    Attributes:
        connector: RUNNING, PAUSED, STOPPED, FAILED and so on. A connector stays RUNNING when its task has failed.
        task: The state of its task, or None if it has no task.
        worker: The ID of the worker that runs it.
        failure: The exceptions from the stack trace of a failure, without the stack frames.
    """

    connector: str
    task: str | None = None
    worker: str = ""
    failure: str = ""


class ConnectClient:
    """A client for a Kafka Connect cluster.

    Requests raise KafkaConnectUnavailableError (PB-112), or ConnectorFailedError (PB-113) with the server's message.

    Args:
        url: ``http[s]://[user:password@]host:port``. Like a broker URL, it accepts ``password_file``, and with
            https ``ca``, ``cert``, ``key`` and ``verify``.

    Raises:
        InvalidUrlError: The URL is malformed (PB-002).
    """

    def __init__(self, url: str) -> None:
        self.redacted_url = mask_whole_url(url)
        try:
            parts = urlsplit(url)
            if parts.scheme not in ("http", "https") or not parts.hostname or parts.port == 0:
                raise ValueError("no scheme or no host")
        except ValueError as error:
            raise InvalidUrlError(
                f"{self.redacted_url!r} is not a valid Kafka Connect URL.", fix="Use the form http://host:8083."
            ) from error

        options = parse_broker_url(url, example="http://host:8083", default_port=8083)
        refuse_unknown_options(options, (*TLS_OPTIONS, PASSWORD_FILE))
        if parts.scheme == "http":
            refuse_tls_options(options, fix="Use https://, or remove the option.")

        self._tls = load_tls_context(options).current() if parts.scheme == "https" else None
        self._base_url = f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}{parts.path.rstrip('/')}"
        self._credentials: bytes | None = None
        password = load_password(options).current()
        if options.user:
            self._credentials = f"{options.user}:{password or ''}".encode()

    def is_ready(self) -> bool:
        """Return True if the worker has joined its group and accepts requests. This requires Kafka 3.9 or newer."""
        try:
            return self.call("GET", "/health") is not None
        except (KafkaConnectUnavailableError, ConnectorFailedError):
            return False

    def plugins(self) -> dict[str, str]:
        """Return the versions of the installed connectors, converters and transforms, by class name."""
        response = self.call("GET", "/connector-plugins?connectorsOnly=false")
        if not isinstance(response, list):
            raise KafkaConnectUnavailableError(
                f"{self.redacted_url} returned no list of plugins. It is still starting, or it is not Kafka Connect."
            )
        return {plugin["class"]: plugin.get("version", "") for plugin in response}

    def call(self, method: str, path: str, body: object = None) -> Any:
        """Send a request, retrying during a rebalance. Return the JSON response, or None if a GET finds nothing."""
        deadline = time.monotonic() + TIMEOUT
        status, text = self._request(method, path, body)
        while _is_rebalancing(status, text) and time.monotonic() < deadline:
            time.sleep(_POLL_INTERVAL)
            status, text = self._request(method, path, body)

        if status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
            raise KafkaConnectUnavailableError(
                f"{self.redacted_url} rejected the credentials (HTTP {status}).",
                fix="Use http://user@host:8083?password_file=FILE, or put the URL and password in PILLARBOX_CONNECT.",
            )

        try:
            response = json.loads(text or "null")
        except ValueError as error:
            raise KafkaConnectUnavailableError(
                f"The response of {self.redacted_url} is not from Kafka Connect (HTTP {status})."
            ) from error

        if status == HTTPStatus.NOT_FOUND and method == "GET":
            return None

        if status >= HTTPStatus.MULTIPLE_CHOICES:
            message = response.get("message") if isinstance(response, dict) else response
            raise ConnectorFailedError(
                f"Kafka Connect rejected {method} {path} (HTTP {status}): {mask_text(str(message), 1_000)}"
            )

        return response

    def _request(self, method: str, path: str, body: object) -> tuple[int, bytes]:
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(
            self._base_url + path, data, {"Content-Type": "application/json"}, method=method
        )
        if self._credentials:
            request.add_unredirected_header("Authorization", f"Basic {base64.b64encode(self._credentials).decode()}")

        try:
            with open_url(request, timeout=TIMEOUT, context=self._tls) as response:
                return response.status, response.read()
        except urllib.error.HTTPError as error_response:
            with error_response:
                return error_response.code, error_response.read()
        except (OSError, HTTPException) as error:
            message = f"{self.redacted_url} does not respond: {getattr(error, 'reason', error)}."
            raise KafkaConnectUnavailableError(add_proxy_advice(message, self._base_url)) from error


def _is_rebalancing(status: int, text: bytes) -> bool:
    """Return True if the workers are rebalancing. They do that whenever a connector is created or removed."""
    if status == HTTPStatus.CONFLICT:
        return b"already exists" not in text
    return status == HTTPStatus.INTERNAL_SERVER_ERROR and b"a rebalance is" in text


@dataclass(frozen=True, slots=True)
class Connector:
    """A handle for the connector with this name, which does not have to exist yet."""

    connect: ConnectClient
    name: str

    def settings(self) -> dict[str, str] | None:
        """Return the connector's configuration, or None if it does not exist."""
        response: dict[str, str] | None = self._call("GET", "/config")
        return response

    def state(self) -> ConnectorState | None:
        """Return the connector's state, or None if it does not exist."""
        response = self._call("GET", "/status")
        if response is None:
            return None

        connector = response["connector"]
        task = next(iter(response["tasks"]), dict[str, str]())
        trace = task.get("trace") or connector.get("trace") or ""
        failure = " ".join(mask_text(line, 1_500) for line in trace.splitlines() if not line.startswith("\t"))
        return ConnectorState(
            connector=connector["state"],
            task=task.get("state"),
            worker=(task or connector)["worker_id"],
            failure=failure,
        )

    def offset(self) -> dict[str, Any] | None:
        """Return the database log position where the connector would resume after a crash, or None if it has none."""
        response = self._call("GET", "/offsets")
        if not response or not response["offsets"]:
            return None

        offset: dict[str, Any] | None = response["offsets"][0]["offset"]
        return offset

    def create(self, settings: Mapping[str, str]) -> None:
        """Create the connector in the STOPPED state."""
        self.connect.call(
            "POST", "/connectors", {"name": self.name, "config": dict(settings), "initial_state": "STOPPED"}
        )

    def configure(self, settings: Mapping[str, str]) -> None:
        """Replace the connector's configuration. If Kafka Connect rejects it, nothing changes."""
        self._call("PUT", "/config", dict(settings))

    def resume(self) -> None:
        """Resume the connector, and wait until its task has started or failed."""
        self._call("PUT", "/resume")
        self._wait_until(self._has_started_or_failed, "start")

    def start(self) -> None:
        """Resume the connector and wait until its task is running."""
        self.resume()
        self._wait_until(self.is_running, "start")

    def restart_after(self, failed: ConnectorState) -> None:
        """Restart the parts that have failed, and wait until the task has started or has failed again.

        Unlike `stop` and `resume`, this cannot undo an operator's pause, or leave the connector stopped.
        """
        self._call("POST", "/restart?includeTasks=true&onlyFailed=true")

        # The restart is asynchronous, so the old failure is still reported at first. If the state never changes,
        # the task has failed in the same way between two requests.
        deadline = time.monotonic() + _RESTART_TIMEOUT
        while self.state() == failed and time.monotonic() < deadline:
            time.sleep(_POLL_INTERVAL)

        self._wait_until(self._has_started_or_failed, "start")

    def is_running(self) -> bool:
        """Return True if the task is running. Raise ConnectorFailedError (PB-113) if it has failed."""
        state = self.state()
        if state is None:
            return False
        if state.failure:
            raise ConnectorFailedError(f"The connector {self.name} has failed: {state.failure}")
        return state.task == "RUNNING"

    def stop(self) -> None:
        """Stop the connector and wait until its task has ended. The task stores its offset when it ends."""
        self._call("PUT", "/stop")
        self._wait_until(self._is_stopped, "stop")

    def reset_offset(self) -> None:
        """Delete the offset of a stopped connector, so that it starts with a snapshot again."""
        self._call("DELETE", "/offsets")

    def delete(self) -> None:
        """Delete the connector and its offset, so that a new connector with this name does not reuse the offset."""
        self.stop()
        self.reset_offset()
        self._call("DELETE", "")

    def _has_started_or_failed(self) -> bool:
        state = self.state()
        return state is not None and (state.task == "RUNNING" or bool(state.failure))

    def _is_stopped(self) -> bool:
        state = self.state()
        return state is not None and (state.connector, state.task) == ("STOPPED", None)

    def _call(self, method: str, path: str, body: object = None) -> Any:
        return self.connect.call(method, f"/connectors/{quote(self.name, safe='')}{path}", body)

    def _wait_until(self, condition: Callable[[], bool], action: str) -> None:
        deadline = time.monotonic() + TIMEOUT
        while not condition():
            if time.monotonic() > deadline:
                raise ConnectorFailedError(f"The connector {self.name} did not {action} within {TIMEOUT:g} s.")
            time.sleep(_POLL_INTERVAL)


def build_plugin(libs: Path, directory: Path) -> Path:
    """Compile the Kafka Connect transform that adds Pillarbox's headers to Debezium's records. Return the jar's path.

    Args:
        libs: The directory with the Kafka jars that the workers use. The compiler needs them.
        directory: The output directory for ``pillarbox.jar``.

    Raises:
        ConfigError: The transform cannot be compiled, or the jar cannot be written (PB-001).
    """
    jar = directory / "pillarbox.jar"
    with TemporaryDirectory(prefix="pillarbox-plugin-") as class_directory:
        _compile_plugin(libs, class_directory)
        try:
            directory.mkdir(parents=True, exist_ok=True)
            with ZipFile(jar, "w") as archive:
                archive.writestr(_SERVICE_FILE, f"{PLUGIN_CLASS}\n")
                for file in Path(class_directory).rglob("*.class"):
                    archive.write(file, file.relative_to(class_directory))
        except OSError as error:
            raise ConfigError(f"{jar} cannot be written: {error.strerror}.", fix="Use another directory.") from error

    return jar


def _compile_plugin(libs: Path, class_directory: str) -> None:
    if not any(libs.glob("connect-api-*.jar")):
        raise ConfigError(f"{libs} has no connect-api jar.", fix=_BUILD_FIX)

    command = ["javac", "--release", "17", "-proc:none", "-cp", f"{libs}/*", "-d", class_directory, str(PLUGIN_SOURCE)]
    try:
        result = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise ConfigError(f"javac did not run: {error}.", fix=_BUILD_FIX) from error

    if result.returncode:
        raise ConfigError(f"javac failed: {result.stderr[:_MAX_COMPILER_OUTPUT_LENGTH]}", fix=_BUILD_FIX)
