"""From a URL's scheme to the class that speaks to that broker, importing its client only then. For both directions."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from importlib import import_module
from types import MappingProxyType
from typing import Any, Final

from pillarbox.errors import InvalidUrlError, MissingDependencyError

EXTRAS: Final[Mapping[str, tuple[str, str]]] = MappingProxyType(
    {
        "kafka": ("confluent_kafka", "kafka"),
        "amqp": ("pika", "rabbitmq"),
        "amqps": ("pika", "rabbitmq"),
        "nats": ("nats", "nats"),
    }
)
"""Scheme -> the client's module, and the extra that installs it."""


def known_scheme(url: object, known: Mapping[str, str]) -> str:
    """The scheme of a broker URL, one of ``known``; InvalidUrlError (PB-002) lists them otherwise."""
    names = ", ".join(sorted(known))
    if not isinstance(url, str) or not re.match(r"[\w.+-]{1,40}:", url):
        # The text itself stays out of the message: it may be a password pasted in the wrong place.
        raise InvalidUrlError("The broker URL has no scheme.", fix=f"Begin it with one of: {names}.")
    scheme = url.split(":", 1)[0].lower()
    if scheme not in known:
        raise InvalidUrlError(f"No broker is known under {scheme!r}.", fix=f"Use one of: {names}.")
    return scheme


def load(scheme: str, known: Mapping[str, str]) -> Any:
    """The class that ``known`` names for the scheme as ``module:class`` of ``package``.

    Raises MissingDependencyError (PB-003), with the line that installs it, when the client is not there.
    """
    module_name, class_name = known[scheme].split(":")
    try:
        module = import_module(module_name)
    except ModuleNotFoundError as error:
        client, extra = EXTRAS.get(scheme, ("", ""))
        if not client or error.name is None or error.name.split(".")[0] != client:
            raise
        raise MissingDependencyError(
            f"{scheme}:// needs the package {client!r}, which is not installed.",
            fix=f"pip install 'pillarbox[{extra}]'",
        ) from error
    return getattr(module, class_name)


@contextmanager
def importing(framework: str) -> Iterator[None]:
    """Around the imports of an integration: MissingDependencyError (PB-003) when its framework is not there."""
    try:
        yield
    except ModuleNotFoundError as error:
        if (error.name or "").split(".")[0] != framework:
            raise
        raise MissingDependencyError(
            f"pillarbox.{framework} needs the module {error.name!r}, which is not installed.",
            fix=f"pip install 'pillarbox[{framework}]'",
        ) from error
