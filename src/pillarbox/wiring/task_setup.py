"""Choose the outbox and the sessions for a Celery application or a Dramatiq broker.

An argument of ``configure`` comes first. Otherwise they come from the `Pillarbox` object that has it in ``tasks``.
"""

from __future__ import annotations

import sys
import threading
from dataclasses import dataclass, field
from typing import Any, Final
from weakref import WeakKeyDictionary

from pillarbox.brokers.tasks.discovery import list_imported_objects
from pillarbox.core.inbox.once import SessionFactory
from pillarbox.core.outbox.outbox import Outbox
from pillarbox.errors import ConfigError
from pillarbox.support import test_mode


@dataclass(eq=False)
class TaskOwner:
    """The parts of a `Pillarbox` object that its tasks use. ``names`` are the import paths that are not linked yet."""

    outbox: Outbox
    table_prefix: str
    sessions: SessionFactory
    names: list[str] = field(default_factory=list)


# A name cannot be imported while the Pillarbox object is created, because its module usually imports that object.
_owners_with_names: Final = WeakKeyDictionary[TaskOwner, None]()  # In the order of creation.
_lock: Final = threading.Lock()


@dataclass(eq=False)
class TaskSetup:
    """Stored on the application or broker. ``outbox`` and ``sessions`` are the arguments of ``configure``."""

    outbox: Outbox | None = None
    sessions: SessionFactory | None = None
    owners: list[TaskOwner] = field(default_factory=list)
    _plain_outbox: Outbox | None = None

    def choose_outbox(self) -> Outbox:
        """Return the outbox for ``delay`` or ``send``. Raise ConfigError (PB-001) if its tables are ambiguous."""
        if self.outbox is not None:
            return self.outbox
        if len(self.owners) == 1:
            return self.owners[0].outbox

        prefixes = {owner.table_prefix for owner in self.owners} or {""}
        if len(prefixes) > 1:
            raise ConfigError(
                f"Pillarbox objects with different table prefixes ({sorted(prefixes)}) have the same `tasks`.",
                fix="Choose one for the tasks: pass outbox=box.outbox to configure().",
            )

        if self._plain_outbox is None:
            self._plain_outbox = Outbox(table_prefix=prefixes.pop())
        return self._plain_outbox

    def choose_sessions(self) -> SessionFactory | None:
        """Return the sessions for ``@once``, if any. Raise ConfigError (PB-001) if its database is ambiguous."""
        if self.sessions is not None or not self.owners:
            return self.sessions

        if len(self.owners) > 1:
            raise ConfigError(
                "Several Pillarbox objects have the same `tasks`, so @once cannot choose a database.",
                fix="Pass a sessionmaker to @once or to configure().",
            )
        return self.owners[0].sessions


def setup_of(target: Any) -> TaskSetup:
    """Return the setup of a Celery application or a Dramatiq broker, and create it if necessary."""
    if not hasattr(target, "pillarbox_config"):
        target.pillarbox_config = TaskSetup()

    setup: TaskSetup = target.pillarbox_config
    return setup


def link_tasks(owner: TaskOwner, tasks: object) -> None:
    """Make ``owner`` the default for the applications in ``tasks``. `link_named_tasks` does so for import paths."""
    for item in tasks if isinstance(tasks, list | tuple) else [tasks]:
        if isinstance(item, str):
            owner.names += item.replace(",", " ").split()
            with _lock:
                _owners_with_names[owner] = None
        else:
            _link(owner, item)


def link_named_tasks() -> None:
    """Link the applications whose modules have been imported since their `Pillarbox` object was created."""
    if not _owners_with_names:
        return

    with _lock:
        for owner in list(_owners_with_names):
            owner.names = [name for name in owner.names if not _link(owner, name)]
            if not owner.names:
                del _owners_with_names[owner]


def _link(owner: TaskOwner, item: object) -> bool:
    """Link the applications in one item of ``tasks``, and return whether there are any."""
    celery, dramatiq = sys.modules.get("celery"), sys.modules.get("dramatiq")

    targets = []
    for candidate in list_imported_objects(item):
        kind = type(candidate)  # isinstance() would evaluate a lazy proxy.
        if celery and issubclass(kind, celery.Celery):
            targets.append(candidate)
        elif dramatiq and issubclass(kind, dramatiq.Broker | dramatiq.Actor):
            from pillarbox.wiring.dramatiq_middleware import prepare_broker

            broker: Any = getattr(candidate, "broker", candidate)
            if not isinstance(item, str):  # A name is linked too late for a worker's middleware.
                prepare_broker(broker)
            targets.append(broker)

    for setup in map(setup_of, targets):
        if test_mode.is_enabled():  # Each test may create its own Pillarbox object for the same application.
            setup.owners = [owner]
        elif owner not in setup.owners:
            setup.owners.append(owner)
            setup._plain_outbox = None

    return bool(targets)
