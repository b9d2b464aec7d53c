"""Create a broker's publisher or source on its own, without a relay or a consumer."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from pillarbox.brokers import Publisher, Source
from pillarbox.brokers.resolved import ResolvedBroker
from pillarbox.support.config.locations import with_options


def make_publisher(url: str, *, timeout: float = 20.0, **options: object) -> Publisher:
    """Create a publisher without connecting it. ``timeout`` limits one ``publish`` call, in seconds."""
    return ResolvedBroker.of(with_options(url, options)).publisher(timeout)


def open_publisher(url: str, *, timeout: float = 20.0, **options: object) -> Publisher:
    """Create a publisher like `make_publisher`, and connect it. The caller must close it."""
    publisher = make_publisher(url, timeout=timeout, **options)
    try:
        publisher.open()
    except BaseException:
        publisher.close()
        raise
    return publisher


def make_source(
    broker: str | ResolvedBroker, consumer: str, sources: Sequence[str], options: Mapping[str, Any]
) -> Source:
    """Create a source with a consumer's ``broker_options``, without connecting it."""
    return ResolvedBroker.of(broker).for_consumer(options).source(consumer, sources)
