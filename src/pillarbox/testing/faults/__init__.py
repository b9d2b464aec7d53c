"""Faults on purpose: at named points of a program (:mod:`.points`) and on the way to a server (:mod:`.proxy`).

``python -m pillarbox.testing.faults`` runs any program with one of the former.
"""

from pillarbox.testing.faults.points import PointFault, StalledThread, fail_at, kill_at, reach, stall_at

__all__ = ["PointFault", "StalledThread", "fail_at", "kill_at", "reach", "stall_at"]
