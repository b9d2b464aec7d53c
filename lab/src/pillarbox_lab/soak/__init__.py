"""The soak: load, a storm of random kills and cuts for minutes, then a full balance by event id."""

from __future__ import annotations

from pillarbox_lab.soak.balance import Balance, Finding, balance
from pillarbox_lab.soak.result import SoakResult
from pillarbox_lab.soak.run import run_soak
from pillarbox_lab.soak.schedule import SoakOptions

__all__ = ["Balance", "Finding", "SoakOptions", "SoakResult", "balance", "run_soak"]
