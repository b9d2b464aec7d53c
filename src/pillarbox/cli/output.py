"""Where results go: tables and sentences for people, one JSON object a line for programs, both on stdout.

Standard output may be closed, full, or in an encoding that lacks most characters: none of that ends in a traceback.
"""

from __future__ import annotations

import errno
import io
import json
import os
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from datetime import datetime
from typing import TYPE_CHECKING, Final, TextIO

from ..wording import age as age
from ..wording import counted as counted

if TYPE_CHECKING:
    from rich.console import Console
    from rich.table import Table

_NO_ROOM: Final = frozenset({errno.ENOSPC, errno.EDQUOT})


def show(value: object, *, json_wanted: bool, people: Callable[[], object]) -> None:
    """``value`` as JSON when that is wanted, else what ``people`` makes (a text, or something Rich can print)."""
    if json_wanted:
        print_json(value)
        return
    found = people()
    if isinstance(found, str):
        print(found)
    else:
        console().print(found)


def print_json(value: object, *, flush: bool = False) -> None:
    """One JSON object on one line; times in ISO 8601 with their zone."""
    print(json.dumps(value, ensure_ascii=only_ascii(sys.stdout), default=_plain), flush=flush)


def console(*, stderr: bool = False) -> Console:
    """Rich's console for texts of ours and of servers: what stands in brackets is text, and no style."""
    from rich.console import Console

    # Rich wraps to the terminal; a pipe gets wide lines, so that grep and cut see whole rows.
    width = None if (sys.stderr if stderr else sys.stdout).isatty() else 250
    return Console(stderr=stderr, width=width, markup=False, highlight=False, emoji=False)


def table(columns: Sequence[str], rows: Iterable[Sequence[object]], *, title: str | None = None) -> Table:
    """One line a row; long cells are folded and none is cut. Without ``columns`` it has no head."""
    from rich.table import Table

    made = Table(box=None, title=title, title_justify="left", show_header=bool(columns))
    for name in columns:
        made.add_column(name, overflow="fold")
    for row in rows:
        made.add_row(*map(_cell, row))
    return made


@contextmanager
def progress(doing: str) -> Iterator[Callable[[int, int | None], None]]:
    """A function to tell how much is done of how much: a bar on a terminal, elsewhere a line every ten seconds."""
    from rich.progress import Progress

    screen, told_at = console(stderr=True), time.monotonic()

    def line(done: int, total: int | None) -> None:
        nonlocal told_at
        if time.monotonic() - told_at >= 10:
            told_at = time.monotonic()
            print(f"{doing}: {done:,}" + (f" of {total:,}" if total else ""), file=sys.stderr)

    if not screen.is_terminal:
        yield line
        return
    with Progress(*Progress.get_default_columns(), "{task.completed:,}", console=screen, transient=True) as bar:
        task = bar.add_task(doing, total=None)
        yield lambda done, total: bar.update(task, completed=done, total=total)


def _cell(value: object) -> str:
    if isinstance(value, datetime):
        return value.isoformat(sep=" ", timespec="seconds")
    return "-" if value is None else f"{value:,}" if type(value) is int else str(value)


def _plain(value: object) -> object:
    return value.isoformat() if isinstance(value, datetime) else str(value)


def printable(text: str) -> str:
    """One line in which no word of a server or of an event can steer the terminal."""
    return "".join(one if one.isprintable() else " " if one.isspace() else ascii(one)[1:-1] for one in text)


# Standard output as it may be found -------------------------------------------------------------------------------


def check_streams() -> None:
    """Let no character and no missing stream end a command: what cannot be encoded is written as an escape."""
    # With `>&-` Python has no sys.stdout; a script that closes it wants silence and the exit code.
    if sys.stdout is None:
        sys.stdout = open(os.devnull, "w", encoding="utf-8")  # noqa: SIM115 - open for the life of the process
    if sys.stderr is None:
        sys.stderr = open(os.devnull, "w", encoding="utf-8")  # noqa: SIM115
    if isinstance(sys.stdout, io.TextIOWrapper) and sys.stdout.errors == "strict":
        sys.stdout.reconfigure(errors="backslashreplace")


def forget_output() -> None:
    """Let nothing more of the output be tried: Python would, at its end, with a traceback and a status of its own."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def only_ascii(stream: TextIO) -> bool:
    """Whether JSON for ``stream`` must escape everything else itself, to stay JSON."""
    return (stream.encoding or "ascii").lower().replace("-", "") not in ("utf8", "utf16", "utf32")


def is_about_output(error: OSError) -> bool:
    """A full disk behind standard output; a closed pipe is ended quietly by Typer."""
    return error.errno in _NO_ROOM and error.filename is None
