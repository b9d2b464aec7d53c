"""Regular expressions for length-prefixed text, which let the decoders split a row into columns with one match.

Decoding takes a third of the relay's time per event, and one match is 25% faster than a loop over the columns. The
bytes are matched as Latin-1, so this fast path only handles rows whose names, keys and headers are short and ASCII.
"""

from __future__ import annotations

from typing import Any, Final

MAX_LENGTH: Final = 127
"""Up to this length, the length prefix is an ASCII character too."""

_MAX_CACHED: Final = 1_000


def short_text_pattern(width: int = 1) -> str:
    r"""Return a group that matches a little-endian length of ``width`` bytes and that many characters. Use re.DOTALL.

    >>> import re
    >>> re.match(short_text_pattern(2), "\3\0abcdef")[1][2:]
    'abc'
    """
    high_bytes = "\0" * (width - 1)
    return "(" + "|".join(rf"\x{length:02x}{high_bytes}.{{{length}}}" for length in range(MAX_LENGTH + 1)) + ")"


class TextCache(dict[str | None, Any]):
    r"""Maps a matched group to its text without the length prefix.

    Use it for columns whose values repeat. The events then share one string, which saves slow memory allocations.

    >>> TextCache(2)["\3\0abc"]
    'abc'
    """

    def __init__(self, width: int = 1) -> None:
        self._width = width

    def __missing__(self, group: str | None) -> str | None:
        if len(self) >= _MAX_CACHED:
            self.clear()
        text = self[group] = group and group[self._width :]
        return text
