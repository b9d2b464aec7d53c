"""``settings.PILLARBOX``, checked; and which of the databases an event or a mark belongs in."""

from __future__ import annotations

import difflib
from collections.abc import Mapping
from functools import cache
from typing import Any, Final

import django.conf
from django.apps import apps
from django.db import connections, router
from django.db.models import Model

from pillarbox.clock import SystemClock
from pillarbox.errors import ConfigError
from pillarbox.events.limits import DEFAULT_MAX_PAYLOAD_BYTES
from pillarbox.outbox.drafts import Drafter
from pillarbox.outbox.guards import Limits
from pillarbox.outbox.outbox import MAX_BYTES, MAX_EVENTS

Using = str | Model | type[Model] | None
"""An alias of ``DATABASES``, or a model or its instance: the database that the routers write it to."""

DEFAULTS: Final[Mapping[str, Any]] = {
    "BROKER": "",
    "ROUTES": {},
    "DATABASES": [],
    "RUN_RELAY": False,
    "RELAY": {},
    "RETENTION": {},
    "PAGE": {},
    "MAX_PAYLOAD_BYTES": DEFAULT_MAX_PAYLOAD_BYTES,
    "MAX_EVENTS": MAX_EVENTS,
    "MAX_BYTES": MAX_BYTES,
}
_EXAMPLE: Final = 'Set PILLARBOX = {"BROKER": "amqp://…"} or "kafka://…"; "embedded:log.db" needs no server.'


class Settings:
    """The settings and what is made of them. Raises ConfigError (PB-001)."""

    def __init__(self, given: object) -> None:
        self.values = values = {**DEFAULTS, **_checked(given)}
        self.limits = Limits(values["MAX_PAYLOAD_BYTES"], values["MAX_EVENTS"], values["MAX_BYTES"])
        self.drafter = Drafter(values["ROUTES"], self.limits.max_payload_bytes, SystemClock())

    @property
    def broker(self) -> str:
        if not self.values["BROKER"]:
            raise ConfigError('PILLARBOX["BROKER"] is not set.', fix=_EXAMPLE)
        return str(self.values["BROKER"]).strip()

    @property
    def databases(self) -> list[str]:
        """The aliases that have an outbox, and so a relay."""
        return list(dict.fromkeys(resolve_alias(one) for one in self.values["DATABASES"] or [None]))


@cache
def current() -> Settings:
    """Read once, and again after ``override_settings``."""
    if not apps.is_installed("pillarbox.django"):
        raise ConfigError("Pillarbox is not an installed app.", fix='Add "pillarbox.django" to INSTALLED_APPS.')
    return Settings(getattr(django.conf.settings, "PILLARBOX", {}))


def resolve_alias(using: Using) -> str:
    """The alias; for None, where the routers write our own models. ConfigError (PB-001) when there is no such."""
    if using is None:
        using = apps.get_model("pillarbox", "OutboxEvent")
    if isinstance(using, Model):
        return router.db_for_write(using._meta.model, instance=using)
    if isinstance(using, type):
        return router.db_for_write(using)
    if using not in connections:
        raise ConfigError(f"There is no database {using!r} in DATABASES.", fix=f"Use one of: {', '.join(connections)}.")
    return using


def _checked(given: object) -> dict[str, Any]:
    if not isinstance(given, Mapping):
        raise ConfigError(f"PILLARBOX is a {type(given).__name__}, not a dict.", fix=_EXAMPLE)
    for name, value in given.items():
        if name not in DEFAULTS:
            close = difflib.get_close_matches(str(name).upper(), DEFAULTS, n=1)
            fix = f"Did you mean {close[0]}?" if close else f"There are {', '.join(DEFAULTS)}."
            raise ConfigError(f"PILLARBOX[{name!r}] is no setting.", fix=fix)
        kind = type(DEFAULTS[name])
        if value is not None and not isinstance(value, (list, tuple) if kind is list else kind):
            raise ConfigError(f"PILLARBOX[{name!r}] is a {type(value).__name__}.", fix=f"Make it a {kind.__name__}.")
        if kind is int and isinstance(value, int) and value < 1:
            raise ConfigError(f"PILLARBOX[{name!r}] is {value}.", fix="Make it 1 or more.")
    return {name: value for name, value in given.items() if value is not None}
