"""Every way of consuming that the lab knows: a small honest program each, and where its faults can be."""

from __future__ import annotations

from typing import Final

from pillarbox_lab.consumers.applying import APPLYING
from pillarbox_lab.consumers.forwarding import FORWARDING
from pillarbox_lab.consumers.way import Consuming

__all__ = ["WAY", "WAYS", "Consuming"]

WAYS: Final = (*APPLYING, *FORWARDING)
"""In the order of the matrix's columns."""

WAY: Final = {one.id: one for one in WAYS}
