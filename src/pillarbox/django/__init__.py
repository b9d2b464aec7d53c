"""Pillarbox for Django: an app whose events and inbox marks commit with ``transaction.atomic()``.

``docs/frameworks/django.md`` is the guide. ``outbox`` and ``inbox`` are modules, as Django's ``transaction`` is.
"""

from ..publish.clients import importing

with importing("django"):
    from . import inbox, outbox
    from .consumer import Consumer
    from .relays import with_lifespan
    from .testing import captured_events, clear_tables

__all__ = ["Consumer", "captured_events", "clear_tables", "inbox", "outbox", "with_lifespan"]
