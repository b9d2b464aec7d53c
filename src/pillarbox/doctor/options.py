"""What the doctor is told beside the settings."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from pillarbox.db.credentials import Database
from pillarbox.doctor.sql.grants import NEEDS
from pillarbox.errors import ConfigError


@dataclass(frozen=True, slots=True)
class Options:
    """The options of ``pillarbox doctor``; times in seconds. Raises ConfigError (PB-001).

    >>> Options(only=["S0-1", "least-rights"], roles={"writer": "shop"}).deadline
    60.0
    """

    only: Sequence[str] = ()  # names or points of checks; none: all
    inbox: Database | None = field(default=None, repr=False)  # the consumers' database, if not the outbox's
    inbox_keep: float = 30 * 86_400
    destinations: Sequence[str] = ()  # instead of those of the newest events
    tables: Mapping[str, str] = field(default_factory=dict)  # by aggregate type
    binlog_from: str | None = None  # FILE:POSITION
    roles: Mapping[str, str] = field(default_factory=dict)  # the database's user for each
    prometheus: str | None = None
    lab_report: Path | None = None
    slow: float = 5.0  # too long for an open transaction, or for an event to wait
    deadline: float = 60.0  # after it no server is asked any more

    def __post_init__(self) -> None:
        if unknown := sorted(self.roles.keys() - NEEDS.keys()):
            raise ConfigError(f"There is no role {unknown[0]!r}.", fix=f"Name one of: {', '.join(NEEDS)}.")
        if self.binlog_from is not None and not re.fullmatch(r".+:[0-9]{1,18}", self.binlog_from):
            raise ConfigError(f"{self.binlog_from!r} is no place in a binary log.", fix="Write binlog.000042:4.")
        if self.prometheus is not None and not re.match(r"https?://[^@]+\Z", self.prometheus):
            raise ConfigError("The address of Prometheus cannot be used.", fix="Write http://host:9090, no password.")
