"""``outbox_meta.mode``: how events get from ``add`` to the relay. Writers and relays both follow it."""

from __future__ import annotations

from typing import Final

POLLING: Final = "polling"
"""``add`` writes the event and its ready rows; relays read those."""

LOG: Final = "log"
"""``add`` writes the event alone; one relay reads the database's log."""

CDC: Final = "cdc"
"""``add`` writes the event alone; Debezium reads the log, and no relay sends."""

LEAVING: Final = "leaving"
"""On the way back to polling: ``add`` writes ready rows again, and the log is still read."""

LOG_ONLY: Final = frozenset({LOG, CDC})
"""Modes in which an event gets no ready row."""

RELAY_READS_LOG: Final = frozenset({LOG, LEAVING})
"""Modes in which a relay reads the log."""

KNOWN: Final = RELAY_READS_LOG | {POLLING, CDC}

CACHE_SECONDS: Final = 5.0
"""Seconds for which a writer may go on writing events alone without asking again. The way back waits for so long."""
