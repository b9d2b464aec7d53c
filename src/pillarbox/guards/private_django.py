"""The guards' only use of Django's private attributes."""

from __future__ import annotations

from typing import Any

from pillarbox.support.process.dependencies import private_api


@private_api("Django", "detect a missing atomic() block in a TestCase")
def is_test_case_block(block: Any) -> bool:
    """Return True if a TestCase has opened this ``atomic`` block."""
    return bool(block._from_testcase)
