"""The relay, which publishes committed events from the outbox to the broker.

Start with ``loop.py``, which takes an event through the four steps: claim partitions, read, publish and settle. The
modules outside ``polling/`` do not contain SQL. They reach the database through the ``Store`` protocol in ``store.py``.
"""

from pillarbox.config.relay import RelaySettings
from pillarbox.relay.health import RelayStats
from pillarbox.relay.relay import Relay

__all__ = ["Relay", "RelaySettings", "RelayStats"]
