"""A relay's row in ``pillarbox_relay``, from which the relays compute their shares and operators see who is running."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final, Literal

from sqlalchemy import Connection, text

from pillarbox.core.relay.sql.leases import add_missing_partitions
from pillarbox.db import clock
from pillarbox.db.dialects import dialect_of

Role = Literal["standalone", "embedded", "standby"]

_REGISTRATION_RETENTION: Final = 86_400.0  # Seconds for which an expired registration is kept.

_VERSION_COLUMN_WIDTH: Final = 64
_HOST_COLUMN_WIDTH: Final = 255


@dataclass(slots=True)
class Registration:
    """One relay's row in ``pillarbox_relay``."""

    relay_id: str
    version: str = ""
    host: str = ""
    role: Role = "standalone"
    is_registered: bool = False

    def register(self, connection: Connection, seconds: float) -> None:
        """Register the relay for ``seconds``, and delete registrations that expired long ago."""
        add_missing_partitions(connection)

        # An earlier process with this ID may have left its lock number. Its leases have expired with its registration.
        is_expired = f"relay_id = :relay AND NOT {clock.is_leased(connection, 'alive_until')}"
        forget_lock = text(f"UPDATE pillarbox_relay SET session_lock = NULL WHERE {is_expired}")
        connection.execute(forget_lock, {"relay": self.relay_id})

        self.renew(connection, seconds)
        set_role = text("UPDATE pillarbox_relay SET role = :role, wants_partitions = :wants WHERE relay_id = :relay")
        connection.execute(set_role, self._role_parameters())

        # Select the IDs first. A DELETE by time would wait for the row lock of any relay that hangs during a renewal.
        cutoff = dialect_of(connection).now_plus(str(-_REGISTRATION_RETENTION))
        expired_ids = connection.scalars(text(f"SELECT relay_id FROM pillarbox_relay WHERE alive_until < {cutoff}"))
        expired = [{"relay": relay_id} for relay_id in expired_ids]
        if expired:
            connection.execute(text("DELETE FROM pillarbox_relay WHERE relay_id = :relay"), expired)

        self.is_registered = True

    def renew(self, connection: Connection, seconds: float) -> None:
        """Extend the registration, or insert it if it is missing."""
        if self.renew_existing(connection, seconds):
            return

        dialect = dialect_of(connection)
        sql = (
            "INSERT INTO pillarbox_relay"
            " (relay_id, alive_until, lease_ms, role, wants_partitions, version, host, started_at)"
            f" VALUES (:relay, {dialect.now_plus(f'{seconds:f}')}, {seconds * 1000:.0f}, :role, :wants,"
            f" :version, :host, {dialect.now})"
        )
        process = {"version": self.version[:_VERSION_COLUMN_WIDTH], "host": self.host[:_HOST_COLUMN_WIDTH]}
        connection.execute(text(sql), self._role_parameters() | process)

    def _role_parameters(self) -> dict[str, Any]:
        return {"relay": self.relay_id, "role": self.role, "wants": self.role != "standby"}

    def renew_existing(self, connection: Connection, seconds: float) -> bool:
        """Extend the registration with one statement, which needs no transaction. Return False if it is missing."""
        lease = f"alive_until = {clock.after(connection, f'{seconds:f}')}, lease_ms = {seconds * 1000:.0f}"
        sql = f"UPDATE pillarbox_relay SET {lease} WHERE relay_id = :relay"
        return connection.execute(text(sql), {"relay": self.relay_id}).rowcount == 1

    def set_standby(self, connection: Connection, *, standby: bool) -> None:
        """Record whether the other relays should leave this one out when they divide the partitions."""
        sql = (
            "UPDATE pillarbox_relay SET wants_partitions = :wants WHERE relay_id = :relay"
            " AND wants_partitions <> :wants"
        )
        connection.execute(text(sql), {"relay": self.relay_id, "wants": not standby})

    def record_publish(self, connection: Connection) -> None:
        sql = "UPDATE pillarbox_relay SET has_published = TRUE WHERE relay_id = :relay"
        connection.execute(text(sql), {"relay": self.relay_id})

    def deregister(self, connection: Connection) -> None:
        self.is_registered = False
        connection.execute(text("DELETE FROM pillarbox_relay WHERE relay_id = :relay"), {"relay": self.relay_id})
