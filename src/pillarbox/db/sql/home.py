"""Record where an outbox or an inbox lives, so that relays and consumers can refuse a copy of their database.

A database is recognized by its address or by its server's identity. A failover behind the same address changes only the
identity, and a new pooler only the address. If both are new, only the operator knows whether it is a copy or a move.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

import msgspec
from msgspec.structs import replace
from sqlalchemy import URL, Connection, select

from pillarbox.db import clock
from pillarbox.db.dialects import POSTGRES, dialect_of
from pillarbox.db.migrations.scripts import Part
from pillarbox.db.raw_sql import fetch
from pillarbox.db.schema import inbox_pruning, outbox_state
from pillarbox.db.sql.outbox_state import write_state
from pillarbox.db.urls import mask_database_url
from pillarbox.errors import BrokerMismatchError, CopiedDatabaseError

_MAX_NAMES: Final = 32  # The record keeps at most this many addresses, and this many brokers.

# A promotion starts a new timeline, which only pg_control_recovery() shows until the next checkpoint.
_POSTGRES_SERVER: Final = """
    SELECT system_identifier, GREATEST(timeline_id, min_recovery_end_timeline)
    FROM pg_control_system(), pg_control_checkpoint(), pg_control_recovery()
"""
# Aurora rejects pg_control_checkpoint(), and an administrator can revoke each of these functions.
_POSTGRES_DATABASE: Final = """
    SELECT oid, concat(inet_server_addr(), ':', inet_server_port()), to_regproc('aurora_version') IS NULL
        AND has_function_privilege('pg_control_system()', 'EXECUTE')
        AND has_function_privilege('pg_control_checkpoint()', 'EXECUTE')
        AND has_function_privilege('pg_control_recovery()', 'EXECUTE')
    FROM pg_database
    WHERE datname = current_database()
"""
_MYSQL_IDS: Final = ("wsrep_cluster_state_uuid", "group_replication_group_name", "server_uuid")  # a cluster's first


class Home(msgspec.Struct, frozen=True, omit_defaults=True):
    """The record of one outbox or inbox. It is empty until a relay or a consumer has run.

    Attributes:
        identity: The server and the database, as last seen.
        addresses: The addresses at which relays or consumers have reached it.
        brokers: The brokers from which an inbox's consumers have read. For an outbox, the names that its own record of
            brokers omits.
        refused_brokers: In a test system's copy, the brokers of the original.
    """

    identity: str = ""
    addresses: tuple[str, ...] = ()
    brokers: tuple[str, ...] = ()
    refused_brokers: tuple[str, ...] = ()


def describe_copy(connection: Connection, part: Part) -> str:
    """Explain why the database seems to be a copy. Return an empty string if it is the recorded one."""
    return _compare(connection, part, read_home(connection, part), _locate(connection))


def refuse_copy(connection: Connection, part: Part) -> None:
    """Raise CopiedDatabaseError (PB-154) if the database seems to be a copy."""
    if description := describe_copy(connection, part):
        raise CopiedDatabaseError(description)


def record_home(connection: Connection, part: Part, brokers: Collection[str] = ()) -> str:
    """Like `describe_copy`. If the database is not a copy, record what is new."""
    home = read_home(connection, part)
    here = _locate(connection)
    if description := _compare(connection, part, home, here):
        return description

    updated = replace(
        home,
        identity=here.identity,
        addresses=_append(home.addresses, here.addresses),
        brokers=_append(home.brokers, brokers),
    )
    if here.identity and updated != home:
        _write_home(connection, part, updated)
    return ""


def refuse_brokers(home: Home, brokers: Collection[str]) -> None:
    """Raise BrokerMismatchError (PB-155) if the database is a test system's copy, and the original uses a broker."""
    if shared := sorted(set(brokers).intersection(home.refused_brokers)):
        raise BrokerMismatchError(
            f"This database is a copy for a test system, but the original uses the same broker: {shared[0]}.",
            fix="Give the test system its own broker; see `pillarbox runbook staging-copy`.",
        )


def move_home(
    connection: Connection, part: Part, refused_brokers: Collection[str] = (), brokers: tuple[str, ...] = ()
) -> None:
    """Accept this database, and forget the original's addresses."""
    moved = replace(_locate(connection), brokers=brokers, refused_brokers=tuple(sorted(refused_brokers)))
    _write_home(connection, part, moved)


def forget_home(connection: Connection, part: Part) -> None:
    _write_home(connection, part, Home())


def identify_database(connection: Connection) -> str:
    """Return the value that `Home.identity` would have in this database."""
    return _locate(connection).identity


def read_home(connection: Connection, part: Part) -> Home:
    if part == "outbox":
        stored = connection.scalar(select(outbox_state.c.home))
    else:
        stored = connection.scalar(select(inbox_pruning.c.home).where(inbox_pruning.c.consumer == ""))

    try:
        return msgspec.json.decode(stored or "{}", type=Home)
    except msgspec.DecodeError:
        return Home("damaged", ("an unknown address",))  # No database matches this, until an operator accepts one.


def _write_home(connection: Connection, part: Part, home: Home) -> None:
    stored = msgspec.json.encode(home).decode()
    if part == "outbox":
        write_state(connection, home=stored)
        return

    row = {"consumer": "", "due_at": clock.read(connection), "after_event_id": "", "problem": "", "home": stored}
    connection.execute(dialect_of(connection).upsert(inbox_pruning, [row], merge=lambda new: {"home": new["home"]}))


def _compare(connection: Connection, part: Part, home: Home, here: Home) -> str:
    is_known = home.identity == here.identity or not set(home.addresses).isdisjoint(here.addresses)
    if is_known or not (home.identity and here.identity):
        return ""

    return (
        f"The {part} in {mask_database_url(connection.engine.url)} may be a copy. It was last used at"
        f" {home.addresses[-1]} (identity {home.identity}), and now has another address and identity ({here.identity})."
    )


def _append(known: tuple[str, ...], new: Collection[str]) -> tuple[str, ...]:
    if set(known).issuperset(new):
        return known
    return (*(name for name in known if name not in new), *new)[-_MAX_NAMES:]


def _locate(connection: Connection) -> Home:
    """Return the database's identity and addresses. A SQLite file has neither, because it moves with its program."""
    if not dialect_of(connection).has_server:
        return Home()
    if dialect_of(connection) is POSTGRES:
        return Home(_identify_postgres(connection), _list_addresses(connection.engine.url, default_port=5432))
    return Home(_identify_mysql(connection), _list_addresses(connection.engine.url, default_port=3306))


def _list_addresses(url: URL, default_port: int) -> tuple[str, ...]:
    """Use the URL, and not the connected host, because a failover can choose another of the URL's hosts."""
    options = url.normalized_query
    hosts = ",".join(options.get("unix_socket") or options.get("host") or [url.host or "localhost"])
    port = url.query.get("port") or url.port or default_port
    addresses = [host if ":" in host else f"{host}:{port}" for host in hosts.lower().split(",")]
    return tuple(f"{address}/{url.query.get('dbname') or url.database}" for address in addresses)


def _identify_postgres(connection: Connection) -> str:
    ((database, server_address, has_control_data),) = fetch(connection, _POSTGRES_DATABASE)
    server = fetch(connection, _POSTGRES_SERVER)[0] if has_control_data else [server_address]
    return "/".join(map(str, (*server, database)))


def _identify_mysql(connection: Connection) -> str:
    values: dict[str, str] = {}
    for kind in ("VARIABLES", "STATUS"):
        for name, value in fetch(connection, f"SHOW GLOBAL {kind} WHERE variable_name IN {_MYSQL_IDS}"):
            values[name] = value

    ((host, port, database),) = fetch(connection, "SELECT @@hostname, @@port, DATABASE()")
    server = next(filter(None, map(values.get, _MYSQL_IDS)), f"{host}:{port}")  # MariaDB has no UUID.
    return f"{server}/{database}"
