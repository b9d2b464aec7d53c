"""The relay: from committed rows to the broker. It knows ports, policy and event only."""

from pillarbox.relay.relay import Relay
from pillarbox.relay.settings import RelaySettings
from pillarbox.relay.stats import RelayStats

__all__ = ["Relay", "RelaySettings", "RelayStats"]
