"""Parses ``redis://`` URLs, and sends commands to the server with a deadline."""

from __future__ import annotations

import inspect
import re
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Final

import redis

from pillarbox.brokers import credentials
from pillarbox.brokers import url as urls
from pillarbox.brokers.publishing import BrokerIdentity, on_server
from pillarbox.errors import (
    AccessDeniedError,
    BrokerError,
    BrokerMisconfiguredError,
    BrokerUnavailableError,
    InvalidUrlError,
)
from pillarbox.support.certificates import SKIPPED_CHECKS

OPTIONS: Final = ("durable", "replicas", "maxmemory_policy", *urls.TLS_OPTIONS, credentials.PASSWORD_FILE)
_EXAMPLE: Final = "redis://user:password@localhost:6379/0"

Command = Sequence[str | bytes | int]

# redis-py creates its own TLS context, and takes flags for it only since version 7.
_CAN_SKIP_CHECKS: Final = "ssl_exclude_verify_flags" in inspect.signature(redis.SSLConnection).parameters


class RedisUrl:
    """A validated ``redis://`` or ``rediss://`` URL.

    Attributes:
        durable: Whether a write counts only after the server has synced it to disk.
        replicas: The number of replicas that must also have a write. None allows only a server without replicas.
        maxmemory_policy: The eviction policy to assume if the server does not report it.
    """

    def __init__(self, url: str) -> None:
        parts = urls.parse_broker_url(url, example=_EXAMPLE, default_port=6379)
        self.parts = parts
        urls.refuse_unknown_options(parts, OPTIONS)
        if len(parts.hosts) > 1:
            raise InvalidUrlError(
                f"The {parts.scheme}: URL has several hosts, but Redis Cluster and Sentinel are not supported.",
                fix="Use one address that always leads to the primary.",
            )

        self.database = _parse_number(parts.path or "0", "database")
        replicas = parts.options.get("replicas")
        self.replicas = None if replicas is None else _parse_number(replicas, "replicas option")
        self.maxmemory_policy = parts.options.get("maxmemory_policy")
        self.durable = urls.parse_bool_option(parts, "durable", default=True)

        self._password = credentials.load_password(parts)
        if parts.scheme == "rediss":
            # This only validates the options, because redis-py reads the files itself.
            credentials.load_tls_context(parts)
        else:
            credentials.refuse_tls_options(parts, fix="Begin the URL with rediss://.")

    def identify(self) -> BrokerIdentity:
        """Describe the server by its address. Redis has no cluster ID, because its ID changes with each restart."""
        return BrokerIdentity("redis", urls.format_addresses(self.parts.hosts), namespace=f"database {self.database}")

    def create_connection(self, timeout: float) -> redis.Connection:
        """Create a connection that is not connected yet. It does not retry commands."""
        host, port = self.parts.hosts[0]
        options = self.parts.options
        arguments: dict[str, Any] = {
            "host": host,
            "port": port,
            "db": self.database,
            "username": self.parts.user or None,
            "password": self._password.current(),
            "socket_timeout": timeout,
            "socket_connect_timeout": timeout,
            "protocol": 2,
        }
        if self.parts.scheme != "rediss":
            return redis.Connection(**arguments)  # type: ignore[no-untyped-call]

        if _CAN_SKIP_CHECKS:
            arguments["ssl_exclude_verify_flags"] = [SKIPPED_CHECKS]

        verify = urls.parse_bool_option(self.parts, "verify", default=True)
        return redis.SSLConnection(
            ssl_ca_certs=options.get("ca"),
            ssl_certfile=options.get("cert"),
            ssl_keyfile=options.get("key"),
            ssl_cert_reqs="required" if verify else "none",
            ssl_check_hostname=verify,
            **arguments,
        )


def _parse_number(text: str, name: str) -> int:
    if not re.fullmatch(r"[0-9]{1,5}", text):
        raise InvalidUrlError(f"The {name} in the Redis URL is not a number.", fix=f"Use a URL such as {_EXAMPLE}.")
    return int(text)


class RedisClient:
    """One connection, which is opened on demand. It is used by one thread at a time.

    This class uses redis-py's `Connection` instead of its `Redis` client. The client takes connections from a pool and
    repeats failed commands, but WAITAOF only covers the writes of the connection that sends it.
    """

    def __init__(self, url: str, timeout: float) -> None:
        self.url = RedisUrl(url)
        self.identity = self.url.identify()
        self.name = f"Redis at {self.url.parts.redacted}"
        self.timeout = timeout
        self.refused_commands: set[str] = set()  # optional commands that this connection cannot use
        self._connection: redis.Connection | None = None

    @property
    def connected(self) -> bool:
        return self._connection is not None

    def call(self, *commands: Command, deadline: float | None = None) -> list[Any]:
        """Like `send`, but raise BrokerUnavailableError if a reply is an error."""
        return self.require_success(self.send(commands, deadline))

    def require_success(self, replies: list[Any]) -> list[Any]:
        """Return the replies, or raise BrokerUnavailableError if one of them is an error."""
        error = find_error(replies)
        if error is not None:
            raise self.translate_error(error) from error
        return replies

    def send(self, commands: Sequence[Command], deadline: float | None = None) -> list[Any]:
        """Send the commands together, and return their replies. The reply to a failed command is its exception.

        Raises:
            BrokerUnavailableError: The connection failed, or the monotonic ``deadline`` passed. The server may have
                executed any of the commands.
        """
        deadline = deadline or time.monotonic() + self.timeout
        with self._closing_on_error():
            if self._connection is None:
                # This timeout limits each step of connecting and sending. `_exchange` limits the wait for the replies.
                self._connection = self.url.create_connection(self.timeout / 2)
                (reply,) = self.require_success(_exchange(self._connection, [("INFO", "server")], deadline))
                info = parse_info(reply)
                self._require_supported_server(info)
                self.identity = on_server(self.identity, info.get("run_id"))

            return _exchange(self._connection, commands, deadline)

    def start(self, command: Command) -> None:
        """Send a blocking command without waiting. Call `finish` until it returns True before any other command."""
        self.send([])
        with self._closing_on_error():
            self._connection.send_command(*command, check_health=False)  # type: ignore[union-attr]

    def finish(self, timeout: float) -> bool:
        """Wait for the reply to `start`, and discard it. Return False if it has not arrived after ``timeout``."""
        connection: Any = self._connection
        with self._closing_on_error():
            has_reply = bool(connection.can_read(timeout=timeout))
            if has_reply:
                connection.read_response()
            return has_reply

    @contextmanager
    def _closing_on_error(self) -> Iterator[None]:
        try:
            yield
        except BaseException as error:
            self.close()  # Otherwise the next call would read the replies to earlier commands.
            if isinstance(error, redis.RedisError | OSError):
                raise self.translate_error(error) from error
            raise

    def translate_error(self, error: Exception) -> BrokerError:
        """Convert an error of redis-py to an error with a code and a remedy."""
        text = str(error).rstrip(".")
        if is_access_denied(error):
            fix = "Check the URL's user and password. docs/reference/brokers.md lists the necessary ACL rules."
            return AccessDeniedError(f"{self.name} denied access: {text}.", fix=fix)

        if isinstance(error, redis.exceptions.OutOfMemoryError):
            fix = (
                "Consumers delete an entry once every group has acknowledged it and `keep` seconds have passed. Start"
                " the stopped consumers, delete unused groups with XGROUP DESTROY, lower `keep`, or raise maxmemory."
            )
            return BrokerUnavailableError(f"{self.name} is out of memory: {text}.", fix=fix)

        if isinstance(error, redis.ResponseError):
            fix = "Correct the problem that the server reports. Committed events wait in the outbox."
            return BrokerUnavailableError(f"{self.name} refused a command: {text}.", fix=fix)

        if "certificate verify failed" in text:  # redis-py keeps only the text of the TLS error.
            fix = credentials.advise_on_certificate(has_ca="ca" in self.url.parts.options)
            if sys.version_info >= (3, 13) and not _CAN_SKIP_CHECKS:
                fix += " If the error names an extension or a key identifier, upgrade redis-py to version 7 or newer."
            return BrokerUnavailableError(f"{self.name}: the TLS handshake failed: {text}.", fix=fix)

        if "max number of clients" in text:
            fix = "Close unused connections, or raise the server's maxclients."
            return BrokerUnavailableError(f"{self.name} has reached its connection limit: {text}.", fix=fix)

        return BrokerUnavailableError(f"{self.name} is unavailable: {text}.")

    def _require_supported_server(self, info: Mapping[str, str]) -> None:
        mode = info.get("redis_mode") or info.get("server_mode")
        version = info.get("redis_version", "")
        if mode in ("cluster", "sentinel"):
            raise BrokerMisconfiguredError(
                f"{self.name} runs in {mode} mode, which Pillarbox does not support.",
                fix="Use a server without cluster mode, and an address that always leads to its primary.",
            )

        if re.match(r"[0-6]\.", version):
            raise BrokerMisconfiguredError(f"{self.name} has version {version}.", fix="Use Redis 7.0 or newer.")

    def close(self) -> None:
        connection, self._connection = self._connection, None
        self.refused_commands.clear()
        if connection is not None:
            connection.disconnect()  # type: ignore[no-untyped-call]


def _exchange(connection: Any, commands: Sequence[Command], deadline: float) -> list[Any]:
    connection.send_packed_command(connection.pack_commands(commands))
    replies = []
    for _ in commands:
        if not connection.can_read(timeout=max(0.0, deadline - time.monotonic())):
            raise redis.TimeoutError("the server did not reply in time")

        try:
            replies.append(connection.read_response())
        except redis.ResponseError as error:
            replies.append(error.with_traceback(None))  # The traceback would keep the commands in memory.

    return replies


def find_error(replies: Sequence[Any]) -> redis.RedisError | None:
    """Return the first reply that is an error."""
    for reply in replies:
        if isinstance(reply, redis.RedisError):
            return reply
    return None


def is_access_denied(error: Exception) -> bool:
    if isinstance(error, redis.AuthenticationError | redis.exceptions.NoPermissionError):
        return True

    # A script reports a denied command as an ordinary error.
    return bool(re.search("ACL failure in script|user executing the script can't", str(error)))


def parse_info(reply: bytes) -> dict[str, str]:
    """Parse the reply to INFO."""
    lines = (line.partition(":") for line in reply.decode("utf-8", "replace").splitlines())
    return {name: value for name, _, value in lines}


def to_dict(reply: Sequence[Any]) -> dict[str, Any]:
    """Convert a reply that alternates names and values."""
    return {name.decode("utf-8", "replace"): value for name, value in zip(reply[::2], reply[1::2], strict=True)}
