"""The relay, which publishes committed events from the outbox to the broker.

Start with `RelayLoop._process_batch` in ``loop.py``, which names the steps of a batch. The modules outside ``sql/``
do not contain SQL. They read and write the outbox through the ``Store`` protocol in ``store.py``.
"""

from pillarbox.core.relay.relay import Relay, RelayStats
from pillarbox.support.config.relay import RelaySettings

__all__ = ["Relay", "RelaySettings", "RelayStats"]
