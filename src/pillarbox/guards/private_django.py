"""The guards' only use of Django's private attributes."""

from __future__ import annotations

from typing import Any, Literal

from pillarbox.support.process.dependencies import private_api


def find_block_owner(db: Any, index: int = -1) -> Literal["application", "test case"] | None:
    """Return who has opened an ``atomic`` block, by default the innermost one. Return None outside all blocks."""
    try:
        return ("test case" if db.atomic_blocks[index]._from_testcase else "application") if db.atomic_blocks else None
    except AttributeError:  # As a decorator, `private_api` would cost each statement a call.
        with private_api("Django", "detect a missing atomic() block in a TestCase"):
            raise
