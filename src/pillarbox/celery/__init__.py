"""Celery: tasks that are sent exactly if their transaction commits, and applied once (docs/frameworks/celery.md)."""

from pillarbox.brokers.registry import importing

with importing("celery"):
    from pillarbox.celery.publisher import CeleryPublisher
    from pillarbox.celery.running import once
    from pillarbox.celery.sending import configure, delay

__all__ = ["CeleryPublisher", "configure", "delay", "once"]
