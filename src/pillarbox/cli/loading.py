"""The consumers and functions that the user named as ``package.module:attribute``."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import typer

from pillarbox.cli.command import Application
from pillarbox.config.named import load_named
from pillarbox.errors import ObjectImportError

if TYPE_CHECKING:
    from pillarbox.consumer import Consumer


def load_application(name: str) -> Application:
    """What the Pillarbox at ``name`` knows. Raises what :func:`.load_named` raises."""
    from pillarbox.application import Pillarbox

    found = load_named(name)
    if not isinstance(found, Pillarbox):
        raise ObjectImportError(f"{name} is a {type(found).__name__}, not a Pillarbox.")
    return Application(found.command_settings(name), lambda: found.consumers)


def load_consumer(name: str | None, application: Application | None = None) -> Consumer:
    """The Consumer at ``name``, or the application's of that name, or its only one. ObjectImportError (PB-051)."""
    from pillarbox.consumer import Consumer

    if application is not None and ":" not in (name or ""):
        known = application.consumers()
        if name in known or (name is None and len(known) == 1):
            return known[name or next(iter(known))]
        raise ObjectImportError(
            f"The application has no consumer {name!r}." if name else f"The application has {len(known)} consumers.",
            fix=f"Name one: {', '.join(sorted(known))}."
            if known
            else "Make one in a module that is imported with it (Django: an app's consumers.py).",
        )
    if name is None:
        raise typer.BadParameter("say which consumer", param_hint="MODULE:CONSUMER")
    found = load_named(name)
    if not isinstance(found, Consumer):
        raise ObjectImportError(f"{name} is a {type(found).__name__}, not a Consumer.")
    return found


def load_archive(target: str | None) -> Callable[..., object] | None:
    """The function that ``retention.archive`` names, None where it names none; ObjectImportError (PB-051) as above."""
    if target is None or ":" not in target:
        return None
    found = load_named(target)
    if not callable(found):
        raise ObjectImportError(f"{target} is a {type(found).__name__}, not a function.")
    return found
