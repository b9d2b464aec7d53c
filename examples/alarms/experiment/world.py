"""What the simulated world remembers, in a SQLite file: the devices' flash memory, the phone, and the controls.

The services never see it. That makes it a witness: it knows what was measured and what rang, by one clock.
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
    """Without fsync: processes are killed here, not the machine."""
    world = sqlite3.connect(path or os.environ["ALARMS_WORLD"], timeout=30)
    world.row_factory = sqlite3.Row
    world.execute("PRAGMA synchronous = OFF")
    return world
