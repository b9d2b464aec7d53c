"""A place of its own on each server for one cell: made, read, and removed.

>>> with database_sandbox(None, "W2-S5") as database, broker_sandbox(None, "W2-S5") as broker:
...     database.name, broker.name, database.facts([], broker.records())
('sqlite', 'embedded', ())
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from importlib import import_module
from typing import Any, Final

from pillarbox.errors import InvalidUrlError, LabError
from pillarbox.logs import get_logger
from pillarbox_lab.sandboxes.broker import BrokerSandbox
from pillarbox_lab.sandboxes.claims import PREFIX, Claim, claim, remove_left_folders
from pillarbox_lab.sandboxes.database import (
    DatabaseSandbox,
    foreign_databases,
    remove_left_databases,
    sandbox_in_files,
    sandbox_on_server,
)

__all__ = [
    "BrokerSandbox",
    "DatabaseSandbox",
    "broker_sandbox",
    "database_sandbox",
    "refuse_foreign",
    "remove_leftovers",
]

log = get_logger("pillarbox_lab")


BROKERS: Final = {"kafka": "kafka", "amqp": "rabbitmq", "amqps": "rabbitmq"}
"""Brokers on servers: the URL's scheme, and what their names are claimed as. Each has a module of that name, with the
sandbox, and one for its names."""

_PASSING_SECONDS: Final = 3.0


def database_sandbox(url: str | None, cell: str) -> AbstractContextManager[DatabaseSandbox]:
    """Two databases for one cell, on the server at ``url``; None: SQLite files in a temporary folder.

    They are gone when the block ends, also after an error. Raises InvalidUrlError (PB-002), DatabaseUnavailableError (PB-004),
    AccessDeniedError (PB-008) where the user may not create databases, or LabError (PB-100).
    """
    return sandbox_in_files(cell) if url is None else sandbox_on_server(url, cell)


@contextmanager
def broker_sandbox(url: str | None, cell: str) -> Iterator[BrokerSandbox]:
    """A destination for one cell, on the broker at ``url``; None: the embedded log in a temporary folder.

    It is gone when the block ends, also after an error. Raises InvalidUrlError (PB-002), BrokerUnavailableError (PB-005) or LabError
    (PB-100).
    """
    if url is None:
        from pillarbox_lab.sandboxes.embedded import embedded_sandbox

        with embedded_sandbox(cell) as file:
            yield file
        return
    broker = _broker_of(url)
    make: Callable[[str, Claim], AbstractContextManager[BrokerSandbox]] = _module(broker).sandbox
    with claim(broker, cell) as claimed, make(url, claimed) as sandbox:
        yield sandbox


def refuse_foreign(database_url: str | None, broker_url: str | None, *, prefix: str = PREFIX) -> None:
    """Raise LabError (PB-100) where names that begin with ``prefix`` exist and no run of the lab has made them.

    Runs of the lab that go on at the same time, also from other machines, and what killed ones have left are no reason.
    """
    looks: list[tuple[str, str, Callable[[str, str], list[str]]]] = []
    if database_url is not None:
        looks.append(("database", database_url, foreign_databases))
    if broker_url is not None:
        looks.append(("broker", broker_url, _module(f"{_broker_of(broker_url)}_names").foreign_names))
    for server, url, look in looks:
        # What is seen twice: another run of the lab may be about to mark a name, or to remove it.
        until = time.monotonic() + _PASSING_SECONDS
        while (names := look(url, prefix)) and time.monotonic() < until:
            time.sleep(0.1)
        if names:
            shown = ", ".join(names[:5]) + (f" and {len(names) - 5} more" if len(names) > 5 else "")
            raise LabError(
                f"The {server} has names that begin with {prefix} and are not the lab's: {shown}.",
                fix=f"Rename or remove them, or give the lab another {server}.",
            )


def remove_leftovers(database_url: str | None, broker_url: str | None) -> list[str]:
    """Remove what killed runs of the lab on this machine have left on these servers, and in temporary folders.

    Returns the names. A run that lives is left alone, and so is what runs on other machines have left.
    """
    removed = remove_left_folders()
    if database_url is not None:
        removed += remove_left_databases(database_url)
    if broker_url is not None:
        removed += _module(f"{_broker_of(broker_url)}_names").remove_left_names(broker_url)
    for name in removed:
        log.info("removed %s, which a killed run of the lab had left", name)
    return removed


def _broker_of(url: str) -> str:
    scheme = url.partition(":")[0].lower()
    if scheme == "embedded":
        raise InvalidUrlError("The lab makes its own embedded log.", fix="Leave --broker out, or name a server.")
    if scheme == "rocketmq":  # for half messages alone, so no choice of --broker
        return scheme
    if scheme not in BROKERS:
        raise InvalidUrlError(f"The lab knows kafka:// and amqp:// brokers, got {scheme!r}.")
    return BROKERS[scheme]


def _module(name: str) -> Any:
    return import_module(f".{name}", __package__)
