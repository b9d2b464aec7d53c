"""The doctor: goes through the checklist of an outbox in production, with evidence from the servers.

``checks/`` has a file for each check and the list of them all; ``docs/doctor.md`` says what each can and cannot know.
"""

from .examination import examine
from .options import Options
from .report import Evidence, Report, Result, Skipped, Verdict

__all__ = ["Evidence", "Options", "Report", "Result", "Skipped", "Verdict", "examine"]
