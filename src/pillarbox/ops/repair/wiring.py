"""Find the relay and the consumers whose failures an operator can list and repair."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import NamedTuple

from pillarbox.db.connections.credentials import Database
from pillarbox.db.inspection import is_inbox_only
from pillarbox.errors import FailureNotFoundError
from pillarbox.ops.repair.dead_letters import DeadLetters
from pillarbox.ops.sql.failures import Failures, Owner
from pillarbox.ops.sql.inbox import list_consumers
from pillarbox.support.config import Config
from pillarbox.support.config.models import DEFAULT_OUTBOX
from pillarbox.wiring.databases import open_installation, open_tables
from pillarbox.wiring.inboxes import identify_inboxes


class FailureDatabases(NamedTuple):
    """The configured database, whether to read its inbox, and further databases that have an inbox."""

    config: Config
    with_inbox: bool = True
    inboxes: Sequence[Config] = ()


def assign_inboxes(outboxes: Mapping[str, Config], inboxes: Sequence[Database]) -> dict[str, FailureDatabases]:
    """Assign each inbox to one outbox, so that no failure is listed twice. The first gets the separate inboxes."""
    if inboxes and not any(config.database for config in outboxes.values()):
        outboxes = {DEFAULT_OUTBOX: Config(database=inboxes[0])}

    identified = identify_inboxes(outboxes, inboxes)
    owners = {next(iter(inbox.outboxes)) for inbox in identified if inbox.outboxes}
    assigned = {name: FailureDatabases(config, with_inbox=name in owners) for name, config in outboxes.items()}

    separate = [inbox.config for inbox in identified if not inbox.outboxes]
    first = next(iter(assigned))
    return assigned | {first: assigned[first]._replace(inboxes=separate)}


@contextmanager
def open_failures(databases: FailureDatabases, consumer: str | None = None) -> Iterator[Failures]:
    """Connect to the databases, and provide the failures of the relay and of all consumers, or of only one consumer.

    Raises:
        FailureNotFoundError: The consumer has never run on these databases (PB-050).
    """
    with ExitStack() as stack:
        main = stack.enter_context(open_installation(databases.config))
        inboxes = [stack.enter_context(open_tables(inbox, "inbox")) for inbox in databases.inboxes]
        if databases.with_inbox:
            inboxes.insert(0, main)

        consumers = []
        for inbox in inboxes:
            names = inbox.read(partial(list_consumers, optional=True)) or ()
            consumers += [Owner(inbox, name) for name in names]

        if consumer is None:
            relays = [] if main.read(is_inbox_only) else [Owner(main)]
            yield Failures([*relays, *consumers])
        elif selected := [owner for owner in consumers if owner.name == consumer]:
            yield Failures(selected)
        else:
            known = ", ".join(map(str, consumers)) or "none"
            raise FailureNotFoundError(
                f"The database has no consumer {consumer!r}. Its consumers are: {known}.",
                fix="Check the name. If the consumer has its own database, use that one (in a command: --inbox URL).",
            )


def dead_letters_for(database: Database, *, table_prefix: str = "") -> DeadLetters:
    """Access the dead letters of the relay and of all consumers in a database. This does not connect yet.

    Args:
        database: An ``Engine``, an ``AsyncEngine`` or a URL. The database needs an outbox, an inbox, or both.
        table_prefix: The same prefix as that of the ``Outbox``. Defaults to no prefix.

    Returns:
        A `pillarbox.ops.DeadLetters`, which lists, shows, replays and discards them.

    Example:
        >>> from pillarbox import install
        >>> applied = install("sqlite:///shop.db")
        >>> dead_letters_for("sqlite:///shop.db").list()
        []
    """
    config = Config(database=database, table_prefix=table_prefix)
    return DeadLetters(partial(open_failures, FailureDatabases(config)))
