"""Pillarbox for Django: an app whose events and inbox marks commit with ``transaction.atomic()``.

``docs/frameworks/django.md`` is the guide. ``outbox`` and ``inbox`` are modules, as Django's ``transaction`` is.
"""

from pillarbox.brokers.registry import importing

with importing("django"):
    from pillarbox.django import inbox, outbox
    from pillarbox.django.consumer import Consumer
    from pillarbox.django.relays import with_lifespan
    from pillarbox.django.testing import captured_events, clear_tables

__all__ = ["Consumer", "captured_events", "clear_tables", "inbox", "outbox", "with_lifespan"]
