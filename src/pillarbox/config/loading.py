"""File < environment < flags, merged into one checked tree that knows where each value came from.

A name that is no setting is refused in the file. In the environment it may be somebody else's: a warning tells of it.
"""

from __future__ import annotations

import difflib
import tomllib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, NamedTuple

from pydantic import BaseModel, ValidationError

from pillarbox.config.models import (
    FILE_NAME,
    FILE_VARIABLE,
    FLAGS,
    NOT_SETTINGS,
    PREFIX,
    REMOVED,
    Config,
    OutboxConfig,
    variable,
)
from pillarbox.config.trust import check_owner, check_runs_no_code
from pillarbox.errors import ConfigError
from pillarbox.masking import MASK, mask_url, mask_whole_url

_APPLICATION: Final = "the application's settings"


class Setting(NamedTuple):
    """One value, where it came from, and whether it may be shown as it is."""

    key: str
    value: object
    source: str


@dataclass(frozen=True, slots=True)
class Loaded:
    """The tree with its history. ``warnings`` are sentences for the user."""

    config: Config
    origins: Mapping[str, str]
    warnings: tuple[str, ...]
    file: Path | None

    def settings(self) -> list[Setting]:
        """Every setting in the order of the tree. URLs show only the parts that are known to be safe."""
        return [
            Setting(key, _masked(key, value), self.origins.get(key, "default"))
            for key, value in _flat(self.config.model_dump())
        ]


def _masked(key: str, value: object) -> object:
    if key.rpartition(".")[2] in ("database", "broker") and value is not None:
        return mask_whole_url(value) if isinstance(value, str) else MASK
    return mask_url(value) if isinstance(value, str) else value


def load(
    flags: Mapping[str, object],
    environ: Mapping[str, str],
    *,
    file: Path | None = None,
    folder: Path | None = None,
    application: Mapping[str, Any] | None = None,
) -> Loaded:
    """Merge file < environment < flags into one checked tree.

    ``flags`` has dotted keys (``relay.batch``); a None is a flag that was not given. The file is ``file``, else
    the one that ``PILLARBOX_CONFIG`` names, else ``pillarbox.toml`` in ``folder`` (default: the working directory).
    ``application`` is a tree like the file's, from the application that runs the command; only flags win over it.
    Raises ConfigError (PB-001) for unknown keys and unusable values, DeadlineTooLongError (PB-030), and
    UntrustedConfigFileError (PB-150) for a file in ``folder`` that another user controls or that would run code.
    """
    named = file or (Path(environ[FILE_VARIABLE]) if environ.get(FILE_VARIABLE) else None)
    path = named or _find_file(folder or Path())
    given = {key: value for key, value in flags.items() if value is not None}
    _check_keys(application or {}, Config, _APPLICATION)
    layers: list[tuple[str, Mapping[str, Any]]] = [
        (f"file {path}", _read_file(path) if path else {}),
        ("environment", _read_environment(environ)),
        (_APPLICATION, application or {}),
        ("flag", _nested(given)),
    ]
    merged: dict[str, Any] = {}
    origins: dict[str, str] = {}
    for name, layer in layers:
        _merge(merged, layer)
        origins.update({key: _origin(name, key) for key, _ in _flat(layer)})
    if path and not named:
        check_runs_no_code(path, {key: value for key, value in _flat(merged) if origins.get(key) == f"file {path}"})
    return Loaded(_validated(merged, origins), origins, tuple(_unknown_names(environ)), path)


def _validated(merged: dict[str, Any], origins: Mapping[str, str]) -> Config:
    try:
        return Config(**merged)
    except ValidationError as error:
        first = error.errors(include_url=False)[0]
        key = ".".join(str(part) for part in first["loc"])
        said = first["msg"].removeprefix("Value error, ")
        shown = "" if isinstance(first["input"], Mapping) else f" (got {_masked(key, first['input'])!r})"
        raise ConfigError(f"{key}, from {origins.get(key, 'several settings together')}: {said}{shown}.") from error


def _origin(layer: str, key: str) -> str:
    return {"environment": f"environment {variable(key)}", "flag": f"flag {FLAGS.get(key, key)}"}.get(layer, layer)


def _merge(into: dict[str, Any], layer: Mapping[str, Any]) -> None:
    for name, value in layer.items():
        if isinstance(value, Mapping):
            _merge(into.setdefault(name, {}), value)
        else:
            into[name] = value


def _nested(given: Mapping[str, object], separator: str = ".") -> dict[str, Any]:
    tree: dict[str, Any] = {}
    for key, value in given.items():
        *sections, name = key.split(separator)
        level = tree
        for section in sections:
            level = level.setdefault(section, {})
        level[name] = value
    return tree


# Sources ----------------------------------------------------------------------------------------------------------


def keys() -> list[str]:
    """The dotted name of every setting."""
    return [key for key, _ in _flat(Config().model_dump())]


def _find_file(folder: Path) -> Path | None:
    path = folder / FILE_NAME
    if not path.is_file():
        return None
    check_owner(path)
    return path


def _read_file(path: Path) -> dict[str, Any]:
    try:
        found = tomllib.loads(path.read_text(encoding="utf-8-sig"))
    except OSError as error:
        raise ConfigError(
            f"The configuration file {path} cannot be read: {error.strerror}.",
            fix="Correct the path, or its permissions.",
        ) from error
    except (tomllib.TOMLDecodeError, UnicodeDecodeError) as error:
        raise ConfigError(f"{path} is not valid TOML: {error}.", fix="Correct the file at that place.") from error
    _check_keys(found, Config, path)
    return found


def _read_environment(environ: Mapping[str, str]) -> dict[str, Any]:
    known = {variable(key).lower() for key in keys()}
    given = {
        name[len(PREFIX) :].lower(): value.strip()  # what was made from a file ends with a newline
        for name, value in environ.items()
        if value.strip() and (name.lower() in known or _is_of_outbox(name))
    }
    return _nested(given, "__")


def _unknown_names(environ: Mapping[str, str]) -> Iterator[str]:
    known = [variable(key) for key in keys()]
    others = (*NOT_SETTINGS, *_of_kubernetes(environ))
    for name in sorted(environ):
        ours = name in known or name.startswith(others) or _is_of_outbox(name)
        if name.startswith(PREFIX) and not ours:
            yield f"{name} is no setting and has no effect. {_advice(name, known)}"


def _of_kubernetes(environ: Mapping[str, str]) -> Iterator[str]:
    """How the variables begin that each container gets for each Service, one called ``pillarbox-relay`` as well."""
    for name in environ:
        service, found, _ = name.partition("_SERVICE_HOST")
        if found:
            yield from (f"{service}_SERVICE_", f"{service}_PORT")


def _flat(tree: Mapping[str, Any], above: str = "") -> Iterator[tuple[str, Any]]:
    for name, value in tree.items():
        if isinstance(value, Mapping):
            yield from _flat(value, f"{above}{name}.")
        else:
            yield above + name, value


def _check_keys(found: Mapping[str, Any], model: type[BaseModel], path: Path | str, above: str = "") -> None:
    own = [above + name for name in model.model_fields]
    for name, value in found.items():
        key = above + name
        if key == "outboxes" and isinstance(value, Mapping):
            _check_outboxes(value, path)
            continue
        if name not in model.model_fields:
            raise ConfigError(f"{key} in {path} is no setting.", fix=_advice(key, [*keys(), *own]))
        section = type(model.model_fields[name].default)
        if issubclass(section, BaseModel):
            if not isinstance(value, Mapping):
                raise ConfigError(
                    f"{key} in {path} is a table, not a value.", fix=f"Write [{key}] and its settings below it."
                )
            _check_keys(value, section, path, key + ".")


def _check_outboxes(found: Mapping[str, Any], path: Path | str) -> None:
    for name, value in found.items():
        if not isinstance(value, Mapping):
            raise ConfigError(
                f"outboxes.{name} in {path} is a table, not a value.", fix=f"Write [outboxes.{name}] and its settings."
            )
        _check_keys(value, OutboxConfig, path, f"outboxes.{name}.")


def _is_of_outbox(name: str) -> bool:
    """``PILLARBOX_OUTBOXES__SHOP__DATABASE``"""
    above, _, last = name.upper().rpartition("__")
    return above.startswith(variable("outboxes") + "__") and last in ("DATABASE", "BROKER", "TABLE_PREFIX")


def _advice(name: str, known: list[str]) -> str:
    removed = {spelled: what for key, what in REMOVED.items() for spelled in (key, variable(key))}
    if name in removed:
        return removed[name]
    close = difflib.get_close_matches(name if name.startswith(PREFIX) else name.lower(), known, n=1)
    return f"Did you mean {close[0]}?" if close else "Remove it."
