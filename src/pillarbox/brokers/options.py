"""Keeps a broker's URL and its ``broker_options`` in one value."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypeVar

from pillarbox.errors import ConfigError

T = TypeVar("T")


class UrlWithOptions(str):
    """A broker URL together with its ``broker_options``, which can hold what text cannot, such as a callback.

    It is a string, so that no code can accept a URL and leave its credentials behind. `pillarbox.brokers.registry`
    passes the options to the adapter's factories.
    """

    options: Mapping[str, Any]


def options_of(broker: object) -> Mapping[str, Any]:
    return broker.options if isinstance(broker, UrlWithOptions) else {}


def with_options(broker: T, options: Mapping[str, Any] | None) -> T | str:
    """Return the URL with these options added. An option that is a dictionary is merged with its earlier value.

    >>> url = with_options("kafka://host", {"config": {"sasl.username": "shop"}})
    >>> options_of(with_options(url, {"config": {"client.id": "stock"}}))
    {'config': {'sasl.username': 'shop', 'client.id': 'stock'}}
    """
    if not options:
        return broker
    if not isinstance(options, Mapping):
        raise ConfigError(f"broker_options is a {type(options).__name__}.", fix="Pass a dictionary.")
    if not isinstance(broker, str):
        raise ConfigError(
            f"The broker is a {type(broker).__name__}, but broker_options can only be used with a broker URL.",
            fix="Remove broker_options, and configure that object instead.",
        )
    merged = {**options_of(broker), **options}
    for name, earlier in options_of(broker).items():
        if isinstance(earlier, Mapping) and isinstance(options.get(name), Mapping):
            merged[name] = {**earlier, **options[name]}
    url = UrlWithOptions(broker)
    url.options = merged
    return url
