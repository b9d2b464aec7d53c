"""All events of a time, compared by event id: :mod:`.collect` reads the places into a ledger, :mod:`.judge` decides."""

from .collect import Scope
from .run import Report, reconcile

__all__ = ["Report", "Scope", "reconcile"]
