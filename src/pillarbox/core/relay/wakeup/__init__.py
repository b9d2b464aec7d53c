"""Wakes an idle relay when its outbox has a new event. Start with ``watcher.py``."""
