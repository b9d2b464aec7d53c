"""Celery integration: send a task only if its transaction commits, and commit the task's database writes only once.

See docs/guides/celery-sqlalchemy.md.
"""

from pillarbox.support.process.dependencies import importing

with importing("celery"):  # Raises MissingDependencyError if Celery is not installed.
    from pillarbox.frameworks.celery.tasks import configure, delay, once

__all__ = ["configure", "delay", "once"]
