"""The soak test: apply load, inject random faults for minutes, and then verify every event by its ID."""

from __future__ import annotations

from pillarbox_lab.soak.result import SoakResult
from pillarbox_lab.soak.run import run_soak
from pillarbox_lab.soak.schedule import SoakOptions
from pillarbox_lab.soak.verification import Finding, Verification, verify

__all__ = ["Finding", "SoakOptions", "SoakResult", "Verification", "run_soak", "verify"]
