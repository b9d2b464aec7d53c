"""The soak test: apply load, inject random faults for minutes, and then verify every event by its ID."""

from __future__ import annotations

from pillarbox_lab.soak.balance import Finding, Verification, verify
from pillarbox_lab.soak.result import SoakResult
from pillarbox_lab.soak.run import run_soak
from pillarbox_lab.soak.schedule import SoakOptions

__all__ = ["Finding", "SoakOptions", "SoakResult", "Verification", "run_soak", "verify"]
