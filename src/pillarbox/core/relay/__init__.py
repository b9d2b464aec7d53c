"""The relay, which publishes committed events from the outbox to the broker.

Start with ``loop.py``, which takes an event through the four steps: claim partitions, read, publish and settle. The
modules outside ``sql/`` and ``wakeup/`` do not contain SQL. They use the ``Store`` protocol in ``store.py``.
"""

from pillarbox.core.relay.health import RelayStats
from pillarbox.core.relay.relay import Relay
from pillarbox.support.config.relay import RelaySettings

__all__ = ["Relay", "RelaySettings", "RelayStats"]
