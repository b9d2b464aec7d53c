"""What the rules share: when waiting is late, and how things are said."""

from __future__ import annotations

import re
from collections.abc import Iterable
from itertools import groupby
from typing import Final

LATE: Final = 5.0
"""Seconds from which an event that waits needs an explanation."""

REFUSED: Final = re.compile(
    r"PB-008|refused (the user|user|access)|access[_ ]refused|(authori[sz]|authentic)ation[_ ]failed|not authori[sz]ed",
    re.I,
)
"""How databases, brokers and our publishers say that a login or a right is missing."""


def runs(numbers: Iterable[int]) -> str:
    """Ascending numbers in short.

    >>> runs([0, 1, 2, 7])
    '0-2, 7'
    """
    groups = ([n for _, n in run] for _, run in groupby(enumerate(numbers), lambda pair: pair[1] - pair[0]))
    return ", ".join(f"{run[0]}-{run[-1]}" if run[1:] else f"{run[0]}" for run in groups)
