"""Celery: tasks that are sent exactly if their transaction commits, and applied once (docs/frameworks/celery.md)."""

from ..publish.clients import importing

with importing("celery"):
    from .publisher import CeleryPublisher
    from .running import once
    from .sending import configure, delay

__all__ = ["CeleryPublisher", "configure", "delay", "once"]
