"""A regular expression for text behind its length. With it, one match cuts a row into its columns.

That saves a quarter of the time of a loop, and decoding is a third of what an event costs the relay. Bytes are matched
as Latin-1, so it serves rows whose names, keys and headers are short and ASCII; the others take the loop.
"""

from __future__ import annotations

from typing import Any, Final

LONGEST: Final = 127
"""So the length is ASCII, too."""

_MOST_NAMES: Final = 1_000


def short_text(width: int = 1) -> str:
    r"""One group: a little-endian length of ``width`` bytes, and so many characters. For re.DOTALL.

    >>> import re
    >>> re.match(short_text(2), "\3\0abcdef")[1][2:]
    'abc'
    """
    high = "\0" * (width - 1)
    return "(" + "|".join(rf"\x{size:02x}{high}.{{{size}}}" for size in range(LONGEST + 1)) + ")"


class Names(dict[str | None, Any]):
    r"""Such groups without their lengths, for what repeats. Events then share one string: memory is what is slow.

    >>> Names(2)["\3\0abc"]
    'abc'
    """

    def __init__(self, width: int = 1) -> None:
        self._width = width

    def __missing__(self, group: str | None) -> str | None:
        if len(self) >= _MOST_NAMES:
            self.clear()
        name = self[group] = group and group[self._width :]
        return name
