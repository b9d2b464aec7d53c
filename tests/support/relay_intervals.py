"""Shorter values for the relay's `due_interval` and `probe_interval`, which users cannot set."""

from typing import Any, cast

from pillarbox import Relay, RelaySettings
from pillarbox.core.relay.runner import RelayRunner

INTERVALS = ("due_interval", "probe_interval")


def settings_with_intervals(**values: Any) -> RelaySettings:
    """Create the settings for a `RelayRunner`. The values can include the internal intervals."""
    intervals = {name: values.pop(name) for name in INTERVALS if name in values}
    return RelaySettings(**values).model_copy(update=intervals)


def with_intervals(relay: Relay, **intervals: float) -> Relay:
    """Change the internal intervals of a relay from `relay_for` before it starts."""
    vars(cast("RelayRunner", relay).settings).update(intervals)
    return relay
