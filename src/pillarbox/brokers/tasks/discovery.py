"""Finds the Celery applications and Dramatiq brokers that the setting ``tasks`` names.

A setting is needed because Celery's list of applications is private, and its ``current_app`` depends on the thread.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from importlib.util import find_spec
from types import ModuleType

from pillarbox.brokers.tasks.publisher import TaskApplication
from pillarbox.errors import ObjectImportError
from pillarbox.support.config.import_path import import_module, import_object


def load_applications(setting: Iterable[object]) -> dict[str, TaskApplication]:
    """Import the applications, and return them by name. This connects to nothing.

    Args:
        setting: Applications, or their import paths in the form that ``celery -A`` takes.

    Raises:
        ObjectImportError: An item cannot be imported, or is not an application (PB-051).
    """
    applications: dict[str, TaskApplication] = {}
    for item in setting:
        for application in _load_item(item):
            first = applications.setdefault(application.name, application)
            if first.identity != application.identity:
                first.problem = (
                    f"two applications are named {first.name}, one on {first.identity} and one on"
                    f" {application.identity}. Give both a new name, and move the waiting tasks as"
                    " `pillarbox runbook no-broker` describes."
                )

    return applications


def list_imported_objects(item: object) -> list[object]:
    """Return the objects in one item of ``tasks`` that may be applications. This imports nothing."""
    target = item
    if isinstance(item, str):
        target = sys.modules.get(item)
        if target is None:
            module_name, _, attributes = item.rpartition(":" if ":" in item else ".")
            target = sys.modules.get(module_name)
            for attribute in attributes.split("."):
                target = getattr(target, attribute, None)

    if not isinstance(target, ModuleType):
        return [target]

    modules = [target, sys.modules.get(f"{target.__name__}.celery")]
    # Another thread can add a global at any time, so iterate over a copy.
    return [value for module in modules if module for value in vars(module).copy().values()]


def _load_item(item: object) -> list[TaskApplication]:
    target = _import_path(item) if isinstance(item, str) else item
    candidates = _list_module_objects(target) if isinstance(target, ModuleType) else [target]

    applications = [application for application in map(_to_application, candidates) if application]
    if not applications:
        shown = repr(item) if isinstance(item, str) else f"a {type(item).__name__}"
        raise ObjectImportError(
            f"The setting `tasks` names {shown}, where there is no Celery application and no Dramatiq broker.",
            fix="Use the name that you pass to `celery -A`, such as shop or shop.celery:app. For Dramatiq, use"
            " the name that you pass to `dramatiq`. Importing it must call pillarbox.frameworks.dramatiq.configure().",
        )

    return applications


def _import_path(path: str) -> object:
    """Import ``module``, ``module:attribute`` or ``module.attribute``."""
    if ":" in path:
        return import_object(path)

    parent_name, _, attribute = path.rpartition(".")
    if parent_name:
        parent = import_module(parent_name)
        if not _has_submodule(parent, attribute):
            return import_object(f"{parent_name}:{attribute}")

    return import_module(path)


def _list_module_objects(module: ModuleType) -> list[object]:
    """Return the objects in a module. Like Celery, also look in a package's module ``celery``."""
    objects = list(vars(module).values())
    if _has_submodule(module, "celery"):
        objects += vars(import_module(f"{module.__name__}.celery")).values()
    return objects


def _has_submodule(module: ModuleType, name: str) -> bool:
    return hasattr(module, "__path__") and find_spec(f"{module.__name__}.{name}") is not None


def _to_application(candidate: object) -> TaskApplication | None:
    # Use type(), because isinstance() would evaluate a lazy proxy such as Celery's `current_app`.
    # A library that has not been imported cannot have created the object.
    kind = type(candidate)
    celery = sys.modules.get("celery")
    if celery and issubclass(kind, celery.Celery):
        from pillarbox.brokers.tasks.celery import CeleryApplication

        return CeleryApplication(candidate)

    dramatiq = sys.modules.get("dramatiq")
    if dramatiq and issubclass(kind, dramatiq.Broker | dramatiq.Actor):
        from pillarbox.brokers.tasks.dramatiq import DramatiqApplication

        broker = getattr(candidate, "broker", candidate)
        if hasattr(broker, "pillarbox_name"):  # Otherwise `send` refuses the broker, so it has no messages here.
            return DramatiqApplication(broker)

    return None
