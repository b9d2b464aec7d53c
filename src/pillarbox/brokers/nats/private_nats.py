"""All code that uses nats-py's private names. Each use protects a guarantee that the public API cannot keep.

If a name is missing, importing this module or connecting raises IncompatibleDependencyError (PB-200).
"""

from __future__ import annotations

import asyncio
from inspect import signature
from operator import attrgetter

from nats.aio.client import Client
from nats.aio.transport import TcpTransport

from pillarbox.brokers.nats.headers import parse_header_block
from pillarbox.support.process.dependencies import private_api
from pillarbox.support.text.logs import get_logger

_log = get_logger("pillarbox.brokers.nats")

with private_api("nats-py", "keep distinct event IDs apart"):
    signature(Client._process_headers).bind("self", "headers")

with private_api("nats-py", "detect a lost connection"):
    signature(Client._close).bind("self", "status", "do_cbs")

with private_api("nats-py", "disconnect from a frozen server"):
    attrgetter("_transport")(Client())
    attrgetter("_io_writer")(TcpTransport())  # type: ignore[no-untyped-call]


class PatchedClient(Client):
    """A NATS client that preserves headers exactly, and can be closed without waiting for the server."""

    def __init__(self) -> None:
        super().__init__()
        self.ended = asyncio.Event()  # set as soon as the connection is closed or lost

    @private_api("nats-py", "detect a wrong broker")
    def describe_server(self) -> tuple[str, str, str]:
        """Return the configured name of the cluster or server (empty if there is none), the version and the ID.

        Guarantee: a relay that is connected to the wrong broker is detected.
        """
        info = self._server_info
        cluster_name = "" if info.get("cluster_dynamic") else info.get("cluster")
        name = cluster_name or info.get("server_name", "")

        # An unnamed server reports its server ID as its name, and that ID changes with every restart.
        server_id = info.get("server_id", "")
        return "" if name == server_id else name, info.get("version", ""), server_id

    def abort(self) -> None:
        """Close the socket immediately. Guarantee: buffered messages are not sent after those of a new connection."""
        self.ended.set()
        writer = getattr(self._transport, "_io_writer", None)
        if writer is not None:
            writer.transport.abort()

    async def _process_headers(self, headers: bytes | None) -> dict[str, str] | None:
        """Parse headers. Guarantee: distinct event IDs stay distinct. nats-py's parser replaces invalid UTF-8."""
        if not headers:
            return None

        parsed = parse_header_block(bytes(headers))
        version_line = headers.partition(b"\r\n")[0].decode("utf-8", "replace")
        _, _, status = version_line.partition(" ")
        code, _, description = status.strip().partition(" ")
        if not code.isdigit():
            return parsed

        status_headers = {"Status": code}
        if description:
            status_headers["Description"] = description
        return status_headers | parsed

    async def _close(self, status: int, do_cbs: bool = True) -> None:
        """Set ``ended``, and close the connection.

        Guarantee: a lost connection is replaced. nats-py skips its callbacks if it cannot send its buffered data.
        """
        self.ended.set()
        try:
            await super()._close(status, do_cbs)
        except OSError as error:
            _log.debug("error while closing a NATS connection: %r", error)
