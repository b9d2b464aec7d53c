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

from pillarbox.masking import MAX_TEXT, printable_json
from pillarbox.masking import printable as printable
from pillarbox.wording import age as age
from pillarbox.wording import counted as counted

if TYPE_CHECKING:
    from rich.console import Console
    from rich.table import Table

_NO_ROOM: Final = frozenset({errno.ENOSPC, errno.EDQUOT})


class Styled(str):
    """A line with terminal escapes of our own, which :func:`print_lines` leaves in. Escape its text first."""


def show(value: object, *, json_wanted: bool, people: Callable[[], object]) -> None:
    """``value`` as JSON when that is wanted, else what ``people`` returns; see :func:`print_lines`."""
    if json_wanted:
        print_json(value)
        return
    print_lines(people())


def print_lines(output: object, *, stderr: bool = False) -> None:
    """Print a line, a Rich renderable, or a list or Rich ``Group`` of them.

    A string is always one line, with its control characters escaped, because it may quote an event.
    """
    if isinstance(output, str):
        print(output if isinstance(output, Styled) else printable(output), file=sys.stderr if stderr else sys.stdout)
    elif isinstance(parts := getattr(output, "renderables", output), list):
        for part in parts:
            print_lines(part, stderr=stderr)
    else:
        console(stderr=stderr).print(output)


def print_json(value: object, *, flush: bool = False) -> None:
    """One JSON object on one line; times in ISO 8601 with their zone."""
    print(printable_json(json.dumps(value, ensure_ascii=only_ascii(sys.stdout), default=_plain)), flush=flush)


def console(*, stderr: bool = False) -> Console:
    """Rich's console for texts of ours and of servers: what stands in brackets is text, and no style."""
    from rich.console import Console

    # Rich wraps to the terminal; a pipe gets wide lines, so that grep and cut see whole rows.
    width = None if (sys.stderr if stderr else sys.stdout).isatty() else 250
    return Console(stderr=stderr, width=width, markup=False, highlight=False, emoji=False)


def table(columns: Sequence[str], rows: Iterable[Sequence[object]], *, title: str | None = None) -> Table:
    """A table with escaped cells, which are folded and cut after 8,000 characters. ``columns`` may be empty."""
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
    text = "-" if value is None else f"{value:,}" if type(value) is int else str(value)
    return printable(text[:MAX_TEXT]) + ("…" if len(text) > MAX_TEXT else "")


def _plain(value: object) -> object:
    return value.isoformat() if isinstance(value, datetime) else str(value)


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
