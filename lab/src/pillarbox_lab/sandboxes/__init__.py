"""Sandboxes: temporary databases and broker destinations that isolate one experiment from all others.

Each experiment, or *cell*, gets its own sandboxes, which are deleted afterwards. A cell's name, such as `W2-S5`, joins
the IDs of a failure scenario and a strategy. A cell has one database for the application and one for the consumers.

>>> with database_sandbox(None, "W2-S5") as database, broker_sandbox(None, "W2-S5") as broker:
...     database.name, broker.name, database.facts([], broker.records())
('sqlite', 'database', ())
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from importlib import import_module
from typing import Any, Final

from pillarbox.brokers.database.connection import SCHEME
from pillarbox.errors import InvalidUrlError
from pillarbox.support.text.logs import get_logger
from pillarbox_lab.errors import LabError
from pillarbox_lab.sandboxes.broker import BrokerSandbox
from pillarbox_lab.sandboxes.database import (
    DatabaseSandbox,
    find_conflicting_databases,
    remove_leftover_databases,
    server_sandbox,
    sqlite_sandbox,
)
from pillarbox_lab.sandboxes.reservations import PREFIX, Reservation, remove_leftover_folders, reserve_name

__all__ = [
    "BrokerSandbox",
    "DatabaseSandbox",
    "broker_sandbox",
    "check_name_conflicts",
    "database_sandbox",
    "remove_leftovers",
]

log = get_logger("pillarbox_lab")


BROKER_BY_SCHEME: Final = {"kafka": "kafka", "amqp": "rabbitmq", "amqps": "rabbitmq"}
"""The broker for each URL scheme. Its sandbox is in ``<broker>.py``, and its cleanup in ``<broker>_admin.py``."""

_RECHECK_TIMEOUT: Final = 3.0  # seconds to keep checking before a conflicting name is reported


def database_sandbox(url: str | None, cell: str) -> AbstractContextManager[DatabaseSandbox]:
    """Create the two databases of a cell, and delete them on exit.

    Args:
        url: The database server. With None, the sandbox uses SQLite files in a temporary folder.
        cell: The name of the cell. It is saved in the sandbox's local record and does not affect database names.

    Raises:
        InvalidUrlError: The URL is invalid or refers to SQLite (PB-002).
        DatabaseUnavailableError: The server is unreachable (PB-004).
        AccessDeniedError: The user may not create databases (PB-008).
        LabError: The temporary folder cannot be created (PB-100).
    """
    return sqlite_sandbox(cell) if url is None else server_sandbox(url, cell)


@contextmanager
def broker_sandbox(url: str | None, cell: str) -> Iterator[BrokerSandbox]:
    """Create the topic or exchange of a cell, and delete it on exit.

    Args:
        url: The broker. With None, the sandbox uses the database broker in a temporary SQLite file.
        cell: The name of the cell. It is saved in the sandbox's local record and does not affect destination names.

    Raises:
        InvalidUrlError: The lab does not support this kind of broker (PB-002).
        BrokerUnavailableError: The broker is unreachable (PB-005).
        LabError: The temporary folder cannot be created (PB-100).
    """
    if url is None:
        from pillarbox_lab.sandboxes.database_broker import database_broker_sandbox

        with database_broker_sandbox(cell) as local_sandbox:
            yield local_sandbox
        return

    broker = _broker_name(url)
    open_sandbox: Callable[[str, Reservation], AbstractContextManager[BrokerSandbox]] = _import_broker_module(
        broker
    ).sandbox
    with reserve_name(broker, cell) as reservation, open_sandbox(url, reservation) as sandbox:
        yield sandbox


def check_name_conflicts(database_url: str | None, broker_url: str | None, *, prefix: str = PREFIX) -> None:
    """Check that only the lab uses names that start with ``prefix`` on these servers.

    Names created by other lab runs are accepted, including runs on other machines and runs that were killed.

    Raises:
        LabError: Another application uses such a name (PB-100).
    """
    checks: list[tuple[str, str, Callable[[str, str], list[str]]]] = []
    if database_url is not None:
        checks.append(("database", database_url, find_conflicting_databases))
    if broker_url is not None:
        checks.append(
            ("broker", broker_url, _import_broker_module(f"{_broker_name(broker_url)}_admin").find_conflicting_names)
        )

    for server, url, find_conflicts in checks:
        # While another lab run creates or deletes a resource, the resource can briefly lack the lab's marker and look
        # like a conflict, so check repeatedly.
        deadline = time.monotonic() + _RECHECK_TIMEOUT
        while (names := find_conflicts(url, prefix)) and time.monotonic() < deadline:
            time.sleep(0.1)
        if names:
            examples = ", ".join(names[:5]) + (f" and {len(names) - 5} more" if len(names) > 5 else "")
            raise LabError(
                f"The {server} has names that start with {prefix} but were not created by the lab: {examples}.",
                fix=f"Rename or delete them, or run the lab against another {server}.",
            )


def remove_leftovers(database_url: str | None, broker_url: str | None) -> list[str]:
    """Delete the databases, topics, queues and temporary folders that killed lab runs left behind.

    Only the leftovers of runs on this machine are deleted. Active runs are not affected.

    Returns:
        The deleted names.
    """
    removed = remove_leftover_folders()
    if database_url is not None:
        removed += remove_leftover_databases(database_url)
    if broker_url is not None:
        removed += _import_broker_module(f"{_broker_name(broker_url)}_admin").remove_leftover_names(broker_url)
    for name in removed:
        log.info("Removed %s, a leftover of a killed lab run", name)
    return removed


def _broker_name(url: str) -> str:
    scheme = url.partition(":")[0].lower()
    if url.lower().partition("+")[0] == SCHEME:
        raise InvalidUrlError("The lab creates its own database broker.", fix="Omit --broker, or give a server's URL.")
    if scheme == "rocketmq":  # Omitted from BROKER_BY_SCHEME because this URL comes from --rocketmq, not --broker.
        return scheme
    if scheme not in BROKER_BY_SCHEME:
        raise InvalidUrlError(f"The lab supports kafka:// and amqp:// brokers, got {scheme!r}.")
    return BROKER_BY_SCHEME[scheme]


def _import_broker_module(name: str) -> Any:
    return import_module(f".{name}", __package__)
