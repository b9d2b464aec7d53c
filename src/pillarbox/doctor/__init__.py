"""The doctor: goes through the checklist of an outbox in production, with evidence from the servers.

``checks/`` has a file for each check and the list of them all; ``docs/doctor.md`` says what each can and cannot know.
"""

from pillarbox.doctor.examination import examine
from pillarbox.doctor.options import Options
from pillarbox.doctor.report import Evidence, Report, Result, Skipped, Verdict

__all__ = ["Evidence", "Options", "Report", "Result", "Skipped", "Verdict", "examine"]
