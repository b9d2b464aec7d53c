"""All code that uses nats-py's private attributes. Each use does something that the public API cannot do.

pyproject.toml limits the nats-py version, and tests/unit/brokers/test_private_attributes.py checks that the attributes
still exist.
"""

from __future__ import annotations

import asyncio

import nats.errors
from nats.aio.client import Client

from pillarbox.brokers.nats.headers import parse_header_block
from pillarbox.text.logs import get_logger

_log = get_logger("pillarbox.brokers.nats")


class PatchedClient(Client):
    """A NATS client that preserves headers exactly, enforces TLS, and can be closed without waiting for the server."""

    def __init__(self, *, requires_tls: bool) -> None:
        super().__init__()
        self.ended = asyncio.Event()  # set as soon as the connection is closed or lost
        self._requires_tls = requires_tls

    def name_and_version(self) -> tuple[str, str]:
        """Return the configured name of the cluster or server (empty if there is none) and the server's version."""
        info = self._server_info
        name = ("" if info.get("cluster_dynamic") else info.get("cluster")) or info.get("server_name", "")
        # An unnamed server reports its server ID as its name, and that ID changes with every restart.
        return "" if name == info.get("server_id") else name, info.get("version", "")

    def abort(self) -> None:
        """Close the socket immediately."""
        self.ended.set()
        writer = getattr(self._transport, "_io_writer", None)
        if writer is not None:
            writer.transport.abort()

    async def _process_headers(self, headers: bytes | None) -> dict[str, str] | None:
        """Override nats-py's parser, which replaces invalid UTF-8 and drops repeated headers and unusual names."""
        if not headers:
            return None
        parsed = parse_header_block(bytes(headers))
        _, _, status = headers.partition(b"\r\n")[0].decode("utf-8", "replace").partition(" ")
        code, _, description = status.strip().partition(" ")
        if code.isdigit():
            return {"Status": code, **({"Description": description} if description else {}), **parsed}
        return parsed

    def _connect_command(self) -> bytes:
        """Raise if TLS is required but the server does not use it. nats-py would send the credentials unencrypted."""
        if self._requires_tls and not self._server_info.get("tls_required"):
            raise nats.errors.SecureConnWantedError
        command: bytes = super()._connect_command()
        return command

    async def _close(self, status: int, do_cbs: bool = True) -> None:
        """Set ``ended`` here, because nats-py skips its public callbacks if the connection breaks with unsent data."""
        self.ended.set()
        try:
            await super()._close(status, do_cbs)
        except OSError as error:
            _log.debug("error while closing a NATS connection: %r", error)
