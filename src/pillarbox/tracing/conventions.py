"""What all our spans share, by OpenTelemetry's semantic conventions for messaging."""

from __future__ import annotations

from functools import lru_cache
from importlib.metadata import version
from typing import Final

from opentelemetry.trace import Span, StatusCode, Tracer, TracerProvider, get_tracer_provider

MOST_LINKS: Final = 128
"""The SDK keeps no more."""

Attributes = dict[str, str | int]


def tracer() -> Tracer:
    """Ours, of the process's provider."""
    return _tracer_of(get_tracer_provider())


@lru_cache(maxsize=1)
def _tracer_of(provider: TracerProvider) -> Tracer:
    return provider.get_tracer("pillarbox", version("pillarbox"))


def described(operation: str, scheme: str, destination: str | None) -> tuple[str, Attributes]:
    """A span's name and first attributes; ``destination`` is None for a batch that has several."""
    attributes: Attributes = {
        "messaging.system": "rabbitmq" if scheme in ("amqp", "amqps") else scheme,
        "messaging.operation.name": operation,
        "messaging.operation.type": operation,
    }
    if destination is None:
        return operation, attributes
    return f"{operation} {destination}", attributes | {"messaging.destination.name": destination}


def mark_failed(span: Span, kind: str, reason: str | None = None) -> None:
    """``kind`` is one of few words; ``reason`` may be any."""
    span.set_attribute("error.type", kind)
    span.set_status(StatusCode.ERROR, reason)
