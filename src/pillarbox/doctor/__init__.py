"""Check that an outbox and its servers are ready for production. This is the Python API of `pillarbox doctor`.

`docs/doctor.md` describes each check and its limits.
"""

from pillarbox.config import Config
from pillarbox.doctor.context import Options
from pillarbox.doctor.report import Evidence, Report, Result, Skipped, Verdict
from pillarbox.doctor.runner import examine

__all__ = ["Config", "Evidence", "Options", "Report", "Result", "Skipped", "Verdict", "examine"]
