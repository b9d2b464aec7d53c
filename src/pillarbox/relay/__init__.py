"""The relay, which publishes committed events from the outbox to the broker.

Start with ``loop.py``, which follows a message through the four steps: claim, read, publish and settle. The modules
outside ``polling/`` contain no SQL. They reach the database through the ``Store`` protocol in ``store.py``.
"""

from pillarbox.relay.health import RelayStats
from pillarbox.relay.relay import Relay
from pillarbox.relay.settings import RelaySettings

__all__ = ["Relay", "RelaySettings", "RelayStats"]
