"""Printing results as text, tables or JSON, and showing progress.

Stdout may be closed, may be on a full disk, or may use a limited encoding such as ASCII. Commands must handle these
cases without a traceback.
"""

from __future__ import annotations

import errno
import io
import json
import os
import re
import shutil
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from datetime import datetime
from typing import TYPE_CHECKING, Final, TextIO

from pillarbox.support.text.masking import MAX_TEXT, printable, printable_json

if TYPE_CHECKING:
    from rich.console import Console
    from rich.table import Table

_MAX_LISTED_EVENTS: Final = 20
_MAX_PADDING: Final = 60
_WORD: Final = re.compile(r"(?:`[^`]*`|\S)+")  # The spaces between two backticks do not end a word.


class Styled(str):
    """A line with color codes. `print_lines` prints it unescaped, so escape untrusted text before styling it."""


def print_lines(output: object, *, stderr: bool = False) -> None:
    """Print a string, a Rich renderable, or a list or Rich `Group` of them.

    A string is always printed as one line, so that a command or a payload can be copied. Pass prose through `wrap`
    first. Control characters are escaped, because a string may contain event data.
    """
    if isinstance(output, str):
        line = output if isinstance(output, Styled) else printable(output)
        print(line, file=_get_stream(stderr))
        return

    parts = getattr(output, "renderables", output)
    if isinstance(parts, list):
        for part in parts:
            print_lines(part, stderr=stderr)
    else:
        console(stderr=stderr).print(output)


def list_events(label: str, events: Sequence[str]) -> list[str]:
    """Return a line for each of the first events that have the same outcome."""
    lines = [f"{label}: {event}" for event in events[:_MAX_LISTED_EVENTS]]
    if len(events) > _MAX_LISTED_EVENTS:
        lines.append(f"{label}: {len(events) - _MAX_LISTED_EVENTS:,} more, which --json lists")
    return lines


def wrap(prose: str, label: str = "", *, stderr: bool = False) -> list[str]:
    """Split prose at spaces into lines that fit the terminal. A pipe or a file gets one line, for `grep`.

    A command in backticks is never split, even if it is longer than a line.

    Args:
        prose: One paragraph.
        label: The start of the first line. The other lines are indented by its width.
        stderr: Whether the lines will be printed on stderr.
    """
    if not _get_stream(stderr).isatty():
        return [label + prose]

    from rich.cells import cell_len  # A Chinese character takes two columns.

    width = shutil.get_terminal_size().columns - len(label)
    lines: list[str] = []
    for word in _WORD.findall(printable(prose)):
        if lines and cell_len(f"{lines[-1]} {word}") <= width:
            lines[-1] += f" {word}"
        else:
            lines.append(word)

    first, *others = lines or [""]
    return [label + first, *(" " * len(label) + line for line in others)]


def print_json(value: object, *, stderr: bool = False) -> None:
    """Print a value as one line of JSON. Timestamps are in ISO 8601 format, with their time zone."""
    stream = _get_stream(stderr)
    text = json.dumps(value, ensure_ascii=not _supports_unicode(stream), default=_to_json_string)
    print(printable_json(text), file=stream)


def console(*, stderr: bool = False) -> Console:
    """Return a Rich console with markup disabled, so that square brackets in messages are printed literally."""
    from rich.console import Console

    # If the output is piped, use wide lines, so that `grep` and `cut` receive table rows that are not wrapped.
    width = shutil.get_terminal_size().columns if _get_stream(stderr).isatty() else 250
    return Console(stderr=stderr, width=width, markup=False, highlight=False, emoji=False)


def table(columns: Sequence[str], rows: Iterable[Sequence[object]], *, title: str | None = None) -> Table:
    """Build a table whose cells are escaped, wrapped and truncated. Without `columns`, it has no header."""
    from rich.table import Table

    result = Table(box=None, title=title, title_justify="left", show_header=bool(columns))
    for name in columns:
        result.add_column(name, overflow="fold")
    for row in rows:
        result.add_row(*map(_format_cell, row))
    return result


def align(columns: Sequence[str], rows: Iterable[Sequence[object]]) -> list[str]:
    """Return a header, and one line for each row. Unlike `table`, this wraps nothing and is fast for many rows."""
    lines = [list(columns), *([_format_cell(value) for value in row] for row in rows)]
    widths = [min(max(map(len, column)), _MAX_PADDING) for column in zip(*lines, strict=True)]
    return [" " + "  ".join(map(str.ljust, line, widths)).rstrip() for line in lines]


@contextmanager
def progress(label: str) -> Iterator[Callable[[int, int | None], None]]:
    """Yield a function `update(done, total)` that reports progress on stderr.

    A terminal shows a progress bar. Any other stream receives a line every ten seconds.
    """
    from rich.progress import Progress

    screen = console(stderr=True)
    printed_at = time.monotonic()

    def print_line(done: int, total: int | None) -> None:
        nonlocal printed_at
        if time.monotonic() - printed_at >= 10:
            printed_at = time.monotonic()
            line = f"{label}: {done:,}"
            if total:
                line += f" of {total:,}"
            print(line, file=sys.stderr)

    # Each outbox has its own thread, and a terminal can show only one progress bar.
    if not screen.is_terminal or threading.current_thread() is not threading.main_thread():
        yield print_line
        return

    with Progress(*Progress.get_default_columns(), "{task.completed:,}", console=screen, transient=True) as bar:
        task = bar.add_task(label, total=None)
        yield lambda done, total: bar.update(task, completed=done, total=total)


def prepare_streams() -> None:
    """Make sure that printing cannot fail because a stream is closed or a character cannot be encoded."""
    # sys.stdout is None if the shell closed it (`>&-`). Such a caller only wants the exit code, so discard the output.
    if sys.stdout is None:
        sys.stdout = open(os.devnull, "w", encoding="utf-8")  # noqa: SIM115 - stays open until the process exits
    if sys.stderr is None:
        sys.stderr = open(os.devnull, "w", encoding="utf-8")  # noqa: SIM115

    if isinstance(sys.stdout, io.TextIOWrapper) and sys.stdout.errors == "strict":
        sys.stdout.reconfigure(errors="backslashreplace")


def discard_stdout() -> None:
    """Redirect stdout to the null device after a write error.

    Otherwise Python would flush the buffer again at exit, print a traceback and change the exit code.
    """
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def is_disk_full_on_stdout(error: OSError) -> bool:
    """Return whether the error reports a full disk without naming a file, as a failed write to stdout does."""
    return error.errno in (errno.ENOSPC, errno.EDQUOT) and error.filename is None


def _get_stream(stderr: bool) -> TextIO:
    return sys.stderr if stderr else sys.stdout


def _format_cell(value: object) -> str:
    if value is None:
        return "-"
    if isinstance(value, datetime):
        return value.isoformat(sep=" ", timespec="seconds")

    text = f"{value:,}" if type(value) is int else str(value)
    if len(text) > MAX_TEXT:
        return printable(text[:MAX_TEXT]) + "…"
    return printable(text)


def _to_json_string(value: object) -> str:
    return value.isoformat() if isinstance(value, datetime) else str(value)


def _supports_unicode(stream: TextIO) -> bool:
    return (stream.encoding or "ascii").lower().replace("-", "") in ("utf8", "utf16", "utf32")
