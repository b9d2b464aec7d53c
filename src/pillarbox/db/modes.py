"""The values of ``outbox_meta.mode``, which tells writers and relays how events reach the broker.

A *writer* is an application process that adds events.
"""

from __future__ import annotations

from typing import Final

POLLING: Final = "polling"
"""Writers insert each event and one *ready row* (a row in ``outbox_ready``) per destination. Relays poll these rows."""

LOG: Final = "log"
"""Writers insert only the event, and one Pillarbox relay reads it from the transaction log (built-in CDC)."""

DEBEZIUM: Final = "debezium"
"""Writers insert only the event, and Debezium reads it from the transaction log. Relays do not publish."""

LEAVING: Final = "leaving"
"""The outbox is switching back to polling. Writers insert ready rows again, but a relay still reads the log."""

LOG_ONLY: Final = frozenset({LOG, DEBEZIUM})
"""The modes in which writers do not insert ready rows, so that an event can be published only from the log."""

RELAY_READS_LOG: Final = frozenset({LOG, LEAVING})
"""The modes in which a relay reads the transaction log."""

KNOWN: Final = frozenset({POLLING, LOG, DEBEZIUM, LEAVING})

CACHE_SECONDS: Final = 5.0
"""How long a writer may cache a `LOG_ONLY` mode. The switch to polling waits this long, so that all caches expire."""
