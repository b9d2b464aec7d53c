"""Runs a Kafka query in a child process, because librdkafka's requests about consumer groups can crash their process.

- A moved coordinator causes a segmentation fault: https://github.com/confluentinc/librdkafka/issues/5040
- A timeout causes an abort: https://github.com/confluentinc/librdkafka/issues/4605
- So can a dropped connection: https://github.com/confluentinc/librdkafka/pull/5397

The child imports nothing of the application. It reads the client's settings from its standard input, because they
contain secrets. ``multiprocessing`` is not an option: it would import the application's main module, or fork a process
that has threads.

A consumer client for each group would avoid the crash, but its logins are too slow on a shared cluster. The child runs
the whole query, so that no call can block gevent's greenlets or outlast the deadline.
"""

from __future__ import annotations

import logging
import os
import pickle
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, Generic, NamedTuple, NoReturn, TypeVar

from pillarbox.brokers.kafka.client import create_token_error
from pillarbox.brokers.kafka.url import KafkaUrl
from pillarbox.errors import PillarboxError
from pillarbox.support.process.background_work import create_thread

T = TypeVar("T")

Query = Callable[[KafkaUrl, float], Iterator[T]]
"""Takes a URL and a timeout in seconds, and yields its results as they arrive. It must be picklable."""

_PROGRAM: Final = (
    "import pickle, sys; sys.path[:] = pickle.load(sys.stdin.buffer); "
    "from pillarbox.brokers.kafka.child_process import answer_parent; answer_parent()"
)
_RESULT_PREFIX: Final = b"pillarbox-result "  # A .pth file or sitecustomize can print to the same output.
_EXIT_SECONDS: Final = 1.0
_SECRET_WORDS: Final = ("password", "passphrase", "secret", ".pem", ".config")
_MAX_ERROR_LENGTH: Final = 300


class Answer(NamedTuple, Generic[T]):
    """The results that the query yielded, and why it did not finish. ``failure`` is empty if it did."""

    results: list[T]
    failure: str = ""


class _Request(NamedTuple):
    query: Query[Any]
    settings: dict[str, str | None]
    redacted_url: str
    token: tuple[Any, ...] | None  # the result of the application's oauth_cb
    deadline: float  # a Unix time, because monotonic clocks can differ between processes


def query_in_child(query: Query[T], url: KafkaUrl, timeout: float) -> Answer[T]:
    """Run the query in a new process, for at most ``timeout`` seconds. Raise its PillarboxError, if it has one."""
    deadline = time.monotonic() + timeout
    token = _fetch_token(url, timeout / 2) if "oauth_cb" in url.settings else None

    # Like confluent-kafka, convert the values to text. The application's callbacks cannot run in the child.
    settings = {
        name: None if value is None else str(value)
        for name, value in url.config.items()
        if not callable(value) and name != "logger"
    }
    seconds = deadline - time.monotonic()
    # The query gets less time than the process, so that it can still report what it has found.
    request = _Request(query, settings, url.redacted, token, deadline=time.time() + 0.9 * seconds)

    try:
        output, errors, exit_code = _run_child(pickle.dumps(sys.path) + pickle.dumps(request), seconds)
    except OSError as error:
        return Answer([], f"the query's process cannot start: {error}")

    results: list[T] = []
    for result in _parse_results(output):
        if isinstance(result, PillarboxError):
            raise result
        if result is None:  # This marks the end. The exit code is always 0 if the application ignores SIGCHLD.
            return Answer(results)
        results.append(result)

    return Answer(results, _describe_failure(exit_code, _mask_secrets(errors, request)))


def _fetch_token(url: KafkaUrl, timeout: float) -> tuple[Any, ...]:
    """Call ``oauth_cb`` in a thread, because it may have no timeout of its own."""
    token = Future[tuple[Any, ...]]()

    def fetch() -> None:
        try:
            token.set_result(tuple(url.settings["oauth_cb"](url.settings.get("sasl.oauthbearer.config"))))
        except Exception as error:  # noqa: BLE001 - the calling thread reports it
            token.set_exception(error)

    create_thread(target=fetch, name="pillarbox-kafka-token", daemon=True).start()
    wait([token], timeout)
    if not token.done() or token.exception():
        raise create_token_error(url)

    return token.result()


def _find_interpreter() -> str:
    """Return the path of this Python. In a server that embeds it, such as uWSGI, ``sys.executable`` is the server."""
    name = f"python{sys.version_info.major}.{sys.version_info.minor}{getattr(sys, 'abiflags', '')}"
    candidates = [Path(prefix, "bin", name) for prefix in (sys.exec_prefix, sys.base_exec_prefix)]
    executable = Path(sys.executable or "")
    if executable.name.lower().startswith("python"):
        candidates.append(executable)

    for candidate in candidates:
        if candidate.is_file():
            return str(candidate)

    raise FileNotFoundError(f"there is no Python interpreter at {candidates[0]}")


def _run_child(request: bytes, timeout: float) -> tuple[bytes, bytes, int | None]:
    """Return the child's output, its error output, and its exit code, which is None after a timeout."""
    # The child gets sys.path instead. Tracing tools use PYTHONPATH to load themselves into every process.
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    command = [_find_interpreter(), "-P", "-c", _PROGRAM]
    pipe = subprocess.PIPE

    with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, env=environment) as child:
        try:
            assert child.stdin is not None
            # The child exits at the end of its input. This copy keeps the input open for as long as we wait.
            with open(os.dup(child.stdin.fileno()), "wb"):
                output, errors = child.communicate(request, timeout)
            return output, errors, child.returncode
        except subprocess.TimeoutExpired:
            child.kill()
            with suppress(subprocess.TimeoutExpired):  # A program that the child started, such as kinit, still runs.
                output, errors = child.communicate(timeout=_EXIT_SECONDS)
                return output, errors, None
            return b"", b"", None
        finally:
            child.kill()


def _parse_results(output: bytes) -> Iterator[Any]:
    *complete_lines, _ = output.split(b"\n")
    for line in complete_lines:
        _, prefix, encoded = line.partition(_RESULT_PREFIX)
        if prefix:
            yield pickle.loads(bytes.fromhex(encoded.decode()))


def _mask_secrets(errors: bytes, request: _Request) -> str:
    secrets = [value for name, value in request.settings.items() if any(word in name for word in _SECRET_WORDS)]
    if request.token:
        secrets.append(str(request.token[0]))

    text = errors.decode(errors="replace")
    for secret in filter(None, secrets):
        text = text.replace(secret, "***")
    return text


def _describe_failure(exit_code: int | None, errors: str) -> str:
    if exit_code is None:
        return "the query did not end in time"

    if exit_code < 0:
        failure = f"the query's process ended with signal {-exit_code} ({signal.strsignal(-exit_code)})"
    else:
        failure = f"the query's process ended with exit code {exit_code}"

    last_line = errors.strip().rpartition("\n")[2][:_MAX_ERROR_LENGTH]
    return f"{failure}: {last_line}" if last_line else failure


# The child


def answer_parent() -> NoReturn:
    """Read a request from standard input, and write each result of its query to standard output."""
    if sys.platform != "win32":
        import resource

        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # A core file would contain the secrets.

    logging.disable()  # The last line of the error output must be the reason for a crash.
    request: _Request = pickle.load(sys.stdin.buffer)
    create_thread(target=_exit_with_parent, name="pillarbox-parent", daemon=True).start()

    settings: dict[str, Any] = dict(request.settings)
    if request.token:
        settings["oauth_cb"] = lambda _: request.token

    url = KafkaUrl(settings, request.redacted_url)
    try:
        for result in request.query(url, request.deadline - time.time()):
            _write_result(result)
        _write_result(None)
    except PillarboxError as error:
        _write_result(error)

    os._exit(0)  # Destroying a client that has unanswered requests can hang or crash.


def _exit_with_parent() -> None:
    os.read(sys.stdin.fileno(), 1)
    os._exit(1)


def _write_result(result: object) -> None:
    sys.stdout.buffer.write(_RESULT_PREFIX + pickle.dumps(result).hex().encode() + b"\n")
    sys.stdout.buffer.flush()
