"""Refuse ``add`` in a ``post_save`` receiver whose ``save()`` has committed by itself.

Outside ``atomic()``, Django commits the row before it calls the receivers. A block inside a receiver is then a second
transaction: a crash in between loses the event, and another request's event can overtake it.

Every Django process imports this module, so it must not import SQLAlchemy.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from typing import Any, Final

from django.db import connections
from django.db.models import Model
from django.db.models.signals import post_save

from pillarbox.guards.private_django import find_block_owner

_ALIAS_ATTRIBUTE: Final = "pillarbox_commits_on"  # Of `Model._state`: the database on which save() commits by itself.

# A receiver may call a task outside a transaction, and a task that runs at once has its own transactions.
_INDEPENDENT_MODULES: Final = (
    "pillarbox.frameworks.django.celery",
    "pillarbox.frameworks.django.task_backend",
    "celery.app.trace",
    "django.tasks.backends.",
    "django_tasks.backends.",
)


def record_save(instance: Model, using: str, **_: Any) -> None:
    """Note whether ``save()`` is about to commit by itself. Django calls this before each ``save()``."""
    state = vars(instance._state)
    if find_block_owner(connections[using]) != "application":
        state[_ALIAS_ATTRIBUTE] = using
    elif _ALIAS_ATTRIBUTE in state and not any(saved is instance for saved in _find_saved_instances()):
        del state[_ALIAS_ATTRIBUTE]  # It stays if a receiver of the earlier save() saves the instance again.


def find_committed_saves() -> Iterator[tuple[str, Model]]:
    """Yield the database and the instance of each ``save()`` that has committed by itself, and whose receiver runs."""
    for instance in _find_saved_instances():
        alias = vars(instance._state).get(_ALIAS_ATTRIBUTE)
        if alias is not None:
            yield alias, instance


def _find_saved_instances() -> Iterator[Model]:
    """Yield the instances whose ``save()`` is sending ``post_save`` in the caller's stack.

    A second receiver could not track this, because it runs before or after the project's own, and not after an error.
    """
    is_in_receiver = False
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_globals.get("__name__", "").startswith(_INDEPENDENT_MODULES):
            return

        if frame.f_code.co_qualname == "Signal.send":
            is_in_receiver = frame.f_locals["self"] is post_save
        elif frame.f_code.co_qualname == "Model.save_base" and is_in_receiver:
            is_in_receiver = False
            yield frame.f_locals["self"]

        frame = frame.f_back
