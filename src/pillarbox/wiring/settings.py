"""Read the settings that every part needs: require a value, or import the object that a setting names."""

from __future__ import annotations

from collections.abc import Callable

from pillarbox.errors import ConfigError, ObjectImportError


def import_setting(name: str, expected: str, is_valid: Callable[[object], bool]) -> object:
    """Import an object. If it is a class or a factory function, call it, so that each use gets a new instance."""
    from pillarbox.config.import_path import import_object

    value = import_object(name)
    if isinstance(value, type) or (callable(value) and not is_valid(value)):
        value = value()
    if not isinstance(value, str) and not is_valid(value):
        raise ObjectImportError(
            f"{name} is a {type(value).__name__}, not {expected}.",
            fix=f"Name {expected}, or a function that returns one.",
        )
    return value


def require_setting(value: str | None, key: str, example: str) -> str:
    if value:
        return value
    from pillarbox.config import environment_variable

    raise ConfigError(
        f"No {key} is given.",
        fix="If your code creates a Pillarbox object, run `pillarbox --app MODULE:NAME …` or set PILLARBOX_APP."
        f" Otherwise set {environment_variable(key)}={example}, or `{key} = …` in pillarbox.toml, or pass --{key}.",
    )
