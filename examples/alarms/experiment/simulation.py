"""The simulation's SQLite database: the devices' flash memory, the delivered texts, and the controls.

The services never access it, so it is an independent record of what was measured and delivered, on a single clock.
"""

import os
import sqlite3
from pathlib import Path

SCHEMA = """
PRAGMA journal_mode = WAL;
CREATE TABLE controls (devices, alarms DEFAULT 0, readings DEFAULT 0, route DEFAULT 'readings',
                       twice DEFAULT 0, storm DEFAULT 0, quiet DEFAULT 0);
CREATE TABLE counters (readings, repeats, quiet);
INSERT INTO counters VALUES (0, 0, 0);
CREATE TABLE reports (number INTEGER PRIMARY KEY, id TEXT UNIQUE, device, hot, body, at REAL, answer);
CREATE TABLE texts (number INTEGER PRIMARY KEY, key TEXT UNIQUE, body, text, calls, at REAL);
CREATE TABLE notified (number INTEGER PRIMARY KEY, id TEXT, key TEXT, at REAL);
CREATE INDEX notified_id ON notified (id);
"""


def connect(path: Path | None = None) -> sqlite3.Connection:
    """Connect without fsync, which is safe because the example kills processes but not the machine."""
    connection = sqlite3.connect(path or os.environ["ALARMS_SIMULATION_DB"], timeout=30)
    connection.row_factory = sqlite3.Row
    connection.execute("PRAGMA synchronous = OFF")
    return connection
