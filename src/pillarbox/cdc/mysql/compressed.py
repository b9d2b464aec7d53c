"""Searches a compressed transaction (``binlog_transaction_compression``) without holding it in memory."""

from __future__ import annotations

import sys
from typing import Final

if sys.version_info >= (3, 14):
    from compression import zstd
else:
    from backports import zstd

_CHUNK: Final = 1 << 18
_MAX_WINDOW_LOG: Final = 25  # 32 MiB, which is enough up to compression level 20
_END_OF_FIELDS, _UNCOMPRESSED_SIZE = 0, 3


class CompressedTransaction:
    """Decides whether a transaction can be skipped: it can if ``needle`` is nowhere in its decompressed bytes.

    ``body`` is the start of the binary log event, after the common header. Pass the rest to :meth:`feed`.
    """

    def __init__(self, body: bytes, needle: bytes) -> None:
        self._needle = needle
        self._decompressor = zstd.ZstdDecompressor(
            options={zstd.DecompressionParameter.window_log_max: _MAX_WINDOW_LOG}
        )
        self._overlap = b""
        self._suspect = False
        self._unsearched = -1
        at = 0
        while body[at] != _END_OF_FIELDS:  # each field is a type, a length and a length-encoded integer
            value = body[at + 2 : at + 2 + body[at + 1]]
            if body[at] == _UNCOMPRESSED_SIZE:
                self._unsearched = int.from_bytes(value[1:] or value, "little")
            at += 2 + len(value)
        self.feed(body[at + 1 :])

    @property
    def can_be_skipped(self) -> bool:
        """True if the whole transaction was searched without a match."""
        return not self._suspect and self._unsearched == 0

    def feed(self, data: bytes) -> None:
        """Search the next part of the event."""
        while not (self._suspect or self._decompressor.eof) and (data or not self._decompressor.needs_input):
            try:
                chunk = self._decompressor.decompress(data, _CHUNK)
            except zstd.ZstdError:  # the caller reports it, and recovers the events from the table
                self._suspect = True
                return
            self._unsearched -= len(chunk)
            text, data = self._overlap + chunk, b""
            self._suspect, self._overlap = self._needle in text, text[-len(self._needle) :]
