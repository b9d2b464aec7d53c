"""The address on which the health server or the dashboard listens."""

from __future__ import annotations

from typing import NamedTuple

from pillarbox.errors import ConfigError


class ListenAddress(NamedTuple):
    """A host and port to listen on. With port 0, the operating system chooses a free port."""

    host: str
    port: int

    @classmethod
    def parse(cls, text: str) -> ListenAddress:
        """Parse `127.0.0.1:9464`, `[::1]:9464`, or `:9464` for all interfaces. Raise `ConfigError` otherwise.

        >>> ListenAddress.parse("127.0.0.1:9464")
        ListenAddress(host='127.0.0.1', port=9464)
        """
        host, colon, port = text.rpartition(":")
        is_bracketed = host.startswith("[") and host.endswith("]")
        is_valid_port = port.isascii() and port.isdecimal() and int(port) <= 65_535
        if not colon or not is_valid_port or (":" in host and not is_bracketed):
            raise ConfigError(f"{text!r} is not a valid listen address.", fix="Use host:port, such as 127.0.0.1:9464.")

        if is_bracketed:
            host = host[1:-1]
        return cls(host, int(port))

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"
