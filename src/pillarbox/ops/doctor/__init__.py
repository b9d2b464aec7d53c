"""Check that an outbox and its servers are ready for production. `pillarbox doctor` runs these checks.

`docs/operations/troubleshooting.md` explains how to run the checks and read their results.
"""

from pillarbox.ops.doctor.context import Options
from pillarbox.ops.doctor.report import Evidence, Report, Result, Skipped, Verdict
from pillarbox.ops.doctor.runner import examine
from pillarbox.support.config import Config

__all__ = ["Config", "Evidence", "Options", "Report", "Result", "Skipped", "Verdict", "examine"]
