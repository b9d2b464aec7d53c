"""Detects that the process has used up its file descriptors."""

from __future__ import annotations

import errno
import os


def is_at_file_limit() -> bool:
    """Return whether the limit on open files (``ulimit -n``) prevents this process from opening a socket now."""
    try:
        os.close(os.open(os.devnull, os.O_RDONLY))
    except OSError as error:
        return error.errno == errno.EMFILE
    return False
