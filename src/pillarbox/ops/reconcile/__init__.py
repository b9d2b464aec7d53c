"""All events of a time, compared by event id: :mod:`.collect` reads the places into a ledger, :mod:`.judge` decides."""

from pillarbox.ops.reconcile.collect import Scope
from pillarbox.ops.reconcile.run import Report, reconcile

__all__ = ["Report", "Scope", "reconcile"]
