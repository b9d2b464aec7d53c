"""The names of all metrics, for comparing them with the documentation, the alerts and the dashboards."""

from __future__ import annotations

from pillarbox.ops.telemetry.metrics import (
    BUILD_INFO,
    CONSUMER_COUNTERS,
    CONSUMER_GAUGES,
    HANDLER_SECONDS,
    OUTBOX_GAUGES,
    REFRESH_ERRORS,
    RELAY_COUNTERS,
    RELAY_GAUGES,
    SUBSCRIPTION_GAUGES,
)


def metric_names() -> list[str]:
    """Return the full name of every metric."""
    return [
        *(f"pillarbox_relay_{name}_total" for name, _ in RELAY_COUNTERS.values()),
        *(f"pillarbox_relay_{name}" for name in RELAY_GAUGES),
        *(f"pillarbox_outbox_{name}" for name in OUTBOX_GAUGES),
        *(f"pillarbox_subscription_{name}" for name in SUBSCRIPTION_GAUGES),
        *(f"pillarbox_consumer_{name}_total" for name in CONSUMER_COUNTERS),
        *(f"pillarbox_consumer_{name}" for name in CONSUMER_GAUGES),
        *(HANDLER_SECONDS, REFRESH_ERRORS, BUILD_INFO),
    ]
