"""Helpers for writing Markdown."""

import html
import re
from collections.abc import Iterable, Sequence

CODE_SPAN = re.compile(r"(`+[^`]+`+)")


def table(headings: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a table that `docs/assets/site.css` shows as a list on narrow screens."""
    lines = [headings, ["---"] * len(headings), *rows]
    text = "\n".join("| " + " | ".join(map(_format_cell, line)) + " |" for line in lines)
    return f'<div class="reference-table" markdown>\n\n{text}\n\n</div>'


def _format_cell(text: str) -> str:
    """A `|` in a code span ends the cell on GitHub, and the site would show the backslash of `\\|`. HTML suits both."""

    def escape(span: re.Match[str]) -> str:
        code = html.escape(span[0].strip("`")).replace("|", "&#124;")
        return f"<code>{code}</code>" if "|" in span[0] else span[0]

    return CODE_SPAN.sub(escape, " ".join(text.split()))


def anchor(name: str) -> str:
    """Return a link target that works on the site and on GitHub."""
    return f'<a id="{name}"></a>'


def heading(title: str, name: str) -> str:
    """Return a second-level heading that links can refer to as `#name`."""
    if title.lower().replace(" ", "-") == name:
        return f"## {title}"
    return f"{anchor(name)}\n\n## {title}"


def code_list(names: Iterable[object]) -> str:
    return ", ".join(f"`{name}`" for name in names)


def prose(text: str) -> str:
    """Convert text that was written for a terminal: format options as code, link error codes, and escape markup."""
    parts = CODE_SPAN.split(text)
    for index in range(0, len(parts), 2):  # The odd parts are code spans.
        part = re.sub(r"[\\*\[\]|]", r"\\\g<0>", parts[index]).replace("<", "&lt;").replace("__", r"\_\_")
        part = re.sub(r"(?<![\w-])--[a-z][a-z-]*", r"`\g<0>`", part)
        parts[index] = re.sub(r"PB-\d{3}", lambda code: f"[{code[0]}](errors.md#{code[0].lower()})", part)
    return "".join(parts)
