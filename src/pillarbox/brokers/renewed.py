"""What is made of files that somebody renews: certificates and passwords in a mounted secret."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Generic, TypeVar

from pillarbox.errors import InvalidUrlError
from pillarbox.logs import get_logger

log = get_logger("pillarbox.brokers")

Made = TypeVar("Made")
Stamp = tuple[tuple[int, int, int] | None, ...]


def stamp_of(paths: Sequence[str]) -> Stamp:
    """What tells files from those that take their places; links are followed, as secrets are mounted with them."""
    return tuple(map(_one, paths))


def _one(path: str) -> tuple[int, int, int] | None:
    try:
        found = Path(path).stat()
    except OSError:
        return None
    return found.st_ino, found.st_mtime_ns, found.st_size


class Renewed(Generic[Made]):
    """Made again by ``make`` as soon as one of the files has changed.

    What cannot be read then (a certificate is there, and its key not yet) leaves the last one in use.
    """

    def __init__(self, paths: Sequence[str], make: Callable[[], Made]) -> None:
        self._paths = paths
        self._make = make
        self._stamp = stamp_of(paths)
        self._made = make()

    @property
    def stamp(self) -> Stamp:
        """Of the files as they are now."""
        return stamp_of(self._paths)

    def now(self) -> Made:
        """For the next connection."""
        stamp = self.stamp
        if stamp != self._stamp:
            try:
                self._made, self._stamp = self._make(), stamp
            except InvalidUrlError as error:
                log.warning("the renewed files are not used yet: %s", error.message)
        return self._made
