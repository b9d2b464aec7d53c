"""Check that an outbox and its servers are ready for production. `pillarbox doctor` runs these checks.

`docs/operations/doctor.md` explains how to run the checks and read their results.
"""

from pillarbox.config import Config
from pillarbox.doctor.context import Options
from pillarbox.doctor.report import Evidence, Report, Result, Skipped, Verdict
from pillarbox.doctor.runner import examine

__all__ = ["Config", "Evidence", "Options", "Report", "Result", "Skipped", "Verdict", "examine"]
