"""The soak: load, a storm of random kills and cuts for minutes, then a full balance by event id."""

from __future__ import annotations

from pillarbox.lab.soak.balance import Balance, Finding, balance
from pillarbox.lab.soak.result import SoakResult
from pillarbox.lab.soak.run import run_soak
from pillarbox.lab.soak.schedule import SoakOptions

__all__ = ["Balance", "Finding", "SoakOptions", "SoakResult", "balance", "run_soak"]
