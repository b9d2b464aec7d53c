"""The relay's settings and their validation."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal

from pillarbox.config.retry import RetryPolicy
from pillarbox.errors import ConfigError


@dataclass(frozen=True, slots=True)
class RelaySettings:
    """Settings for a relay. All durations are in seconds.

    Args:
        lease: How long the relay owns a partition without renewing its lease. If the relay freezes or its host fails,
            its events wait this long before another relay takes over. A crash is usually detected within 2 seconds,
            whatever the lease. Defaults to 15.
        broker_timeout: How long to wait for the broker to confirm a batch. The relay keeps renewing its leases
            meanwhile. Defaults to 20.
        batch: The maximum number of events in a batch, from 1 to 10,000. Defaults to 2,000 with polling and to 8,000
            when events are read from the database's transaction log.
        retry: The backoff and attempt limit for events that the broker rejects. Defaults to ``RetryPolicy()``.
        poll_max: The longest pause between polls. New events usually wake the relay, so this limits the delay only
            when a wake-up is missed. Defaults to 0.56.
        due_interval: How often to check for scheduled events and retries that are due. Defaults to 0.5.
        probe_interval: How often to try a single event while the broker is unavailable. Defaults to 1.
        on_failure: With ``"hold"`` (the default), a failed event blocks the later events of its key. With ``"skip"``,
            the later events are published without waiting for it.
        max_bytes: The maximum total size of the payloads in flight, in bytes. Defaults to 32 MiB.
        late_commit: How long a transaction is assumed to stay open after it adds an event. This applies only if the
            relay lacks the privileges to list open transactions. An event that commits later is still published, but
            possibly after later events of its key. Defaults to 900.
        source: With ``"auto"`` (the default), the relay uses the source chosen with ``pillarbox init --source``. With
            ``"polling"`` or ``"log"``, it refuses to run on an outbox that uses the other source.

    Raises:
        ConfigError: A value is out of range (PB-001).

    Example:
        >>> from pillarbox import RelaySettings, RetryPolicy
        >>> settings = RelaySettings(lease=30, broker_timeout=10, retry=RetryPolicy(max_attempts=5))
        >>> settings.on_failure
        'hold'
    """

    lease: float = 15.0
    broker_timeout: float = 20.0
    batch: int | None = None
    retry: RetryPolicy = field(default_factory=RetryPolicy)
    poll_max: float = 0.56
    due_interval: float = 0.5
    probe_interval: float = 1.0
    on_failure: Literal["hold", "skip"] = "hold"
    max_bytes: int = 32 * 1024 * 1024
    late_commit: float = 900.0
    source: Literal["auto", "polling", "log"] = "auto"

    def __post_init__(self) -> None:
        if self.batch is not None and not 1 <= self.batch <= 10_000:
            raise ConfigError(f"The batch must be between 1 and 10,000 events, got {self.batch}.")
        for name in (
            "lease",
            "broker_timeout",
            "poll_max",
            "due_interval",
            "probe_interval",
            "max_bytes",
            "late_commit",
        ):
            if not getattr(self, name) > 0:
                raise ConfigError(f"{name} must be positive, got {getattr(self, name)}.")
        if self.on_failure not in ("hold", "skip"):
            raise ConfigError(f"on_failure must be 'hold' or 'skip', got {self.on_failure!r}.")
        if self.source not in ("auto", "polling", "log"):
            raise ConfigError(f"source must be 'auto', 'polling' or 'log', got {self.source!r}.")

    def batch_size(self, source: Literal["polling", "log"]) -> int:
        """Return the maximum number of events in a batch.

        The default is larger for the transaction log, where a large batch is cheap: the events are already in memory,
        and marking them as published takes the same database write regardless of their number.

        Args:
            source: Where the relay currently reads events from.

        Returns:
            ``batch`` if it is set, and otherwise the default for the source.

        Example:
            >>> RelaySettings().batch_size("polling")
            2000
        """
        return self.batch or (8_000 if source == "log" else 2_000)
