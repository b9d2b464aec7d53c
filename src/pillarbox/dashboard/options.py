"""What a page is told beside its outbox."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Literal, get_args

from pillarbox.db.credentials import Database
from pillarbox.errors import ConfigError

Payloads = Literal["nobody", "operators", "everybody"]


@dataclass(frozen=True, slots=True)
class DashboardOptions:
    """Raises ConfigError (PB-001).

    >>> DashboardOptions(name="shop", mask=["customer"], trace_url="https://jaeger.example/trace/{trace_id}").payloads
    'operators'
    """

    name: str = "Pillarbox"  # in the corner, and in the browser's tab
    inboxes: Sequence[Database] = field(default=(), repr=False)  # the consumers' databases, if not the outbox's
    metrics: Sequence[str] = ()  # the /metrics of consumers
    mask: Sequence[str] = ()  # parts of field names whose values are hidden, beside the usual ones
    payloads: Payloads = "operators"  # who sees payloads and headers
    trace_url: str | None = None  # with {trace_id}

    def __post_init__(self) -> None:
        for name in ("inboxes", "metrics", "mask"):
            if not isinstance(getattr(self, name), (list, tuple)):
                raise ConfigError(f"The page's {name} are no list.", fix=f"Write {name}=[…].")
        if self.payloads not in get_args(Payloads):
            fix = f"Choose from {', '.join(get_args(Payloads))}."
            raise ConfigError(f"Payloads cannot be shown to {self.payloads!r}.", fix=fix)
        if self.trace_url is not None and not re.match(r"https?://.+\{trace_id\}", self.trace_url):
            raise ConfigError("The address of traces cannot be used.", fix="Write https://HOST/trace/{trace_id}.")
        if not all(re.fullmatch(r"https?://[^@]+", one) for one in self.metrics):
            raise ConfigError(
                "An address of metrics cannot be used.", fix="Write http://HOST:PORT/metrics, no password."
            )
