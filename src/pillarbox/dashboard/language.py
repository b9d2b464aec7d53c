"""English and Chinese. English sentences are the keys of ``zh.toml``; what has no entry there stays English."""

from __future__ import annotations

import re
import tomllib
from importlib.resources import files
from typing import Final

from markupsafe import Markup, escape

from pillarbox.dashboard.payloads import harmless
from pillarbox.wording import counted

_ASKED: Final = re.compile(r"(?:^|,)\s*(en|zh)\b[\w-]*\s*(?:;\s*q=([01](?:\.[0-9]*)?))?", re.I)
_FIELD: Final = re.compile(r"\{(\w++)(?::([^|{}]++)\|?+([^{}]*+))?\}")
_COMMAND: Final = re.compile(r"`pillarbox [^`]+`")
_CODE: Final = re.compile(r"`([^`]+)`|(?<![A-Za-z])&#39;(.{1,300}?)&#39;(?![A-Za-z])")


def preferred(accept_language: str) -> str:
    """
    >>> preferred("de, en;q=0.5, zh-TW;q=0.8"), preferred("fr")
    ('zh', 'en')
    """
    asked = [(str(name).lower(), float(weight or 1)) for name, weight in _ASKED.findall(accept_language[:200])]
    return max([("en", 0.0), *asked], key=lambda one: one[1])[0]


class Language:
    def __init__(self, code: str) -> None:
        self.code = code
        found = {} if code == "en" else tomllib.loads(files(__package__).joinpath(f"{code}.toml").read_text("utf-8"))
        self._runbooks: dict[str, str] = found.get("runbooks", {})
        self._page: dict[str, str] = found.get("page", {})
        self._patterns = [(_pattern(english), ours) for english, ours in found.get("sentences", {}).items()]

    def text(self, english: str, /, **values: object) -> Markup:
        """A sentence of the page's own. ``{n:event}`` and ``{n:key waits|keys wait}`` count.

        >>> str(Language("en").text("{n:event} of {key}", n=2000, key="<b>"))
        '2,000 events of <bdi>&lt;b&gt;</bdi>'
        """

        def filled(field: re.Match[str]) -> str:
            value = values[field[1]]
            if isinstance(value, int):
                return counted(value, field[2], field[3]) if field[2] else f"{value:,}"
            return value if isinstance(value, Markup) else Markup("<bdi>{}</bdi>").format(harmless(str(value)))

        return Markup(_FIELD.sub(filled, _with_code(self._page.get(english, english))))

    def sentence(self, english: str) -> Markup:
        """A finished sentence of the read model, known by its pattern; names and servers' words stay as they are."""
        english = english if len(english) <= 700 else f"{english[:700]}…"
        for pattern, ours in self._patterns:
            if found := pattern.fullmatch(english):
                return Markup(_with_code(ours.format(*found.groups())))
        return Markup(_with_code(english) if self.code == "en" else f'<span lang="en">{_with_code(english)}</span>')

    def runbook(self, name: str, english: str) -> str:
        """The English one where ours is missing, or out of date: its commands are other ones."""
        ours = self._runbooks.get(name, english)
        return ours if {*_COMMAND.findall(ours)} == {*_COMMAND.findall(english)} else english

    def duration(self, seconds: float) -> Markup:
        whole = int(seconds)
        if 0.001 <= seconds < 1:
            return self.text("{a} ms", a=int(seconds * 1000))
        if seconds < 10:
            return self.text("{a} s", a=Markup(f"{max(0.0, seconds):.1f}"))
        if whole < 60:
            return self.text("{a} s", a=whole)
        if whole < 3_600:
            return self.text("{a} min {b} s", a=whole // 60, b=whole % 60)
        if whole < 86_400:
            return self.text("{a} h {b} min", a=whole // 3_600, b=whole // 60 % 60)
        return self.text("{a} d {b} h", a=whole // 86_400, b=whole // 3_600 % 24)


def _pattern(english: str) -> re.Pattern[str]:
    # Atomic groups take the first occurrence of each fixed part. Trying every combination would take cubic time.
    first, *rest = re.escape(english).replace(r"\(s\)", "s?").split(r"\{\}")
    middle = "".join(f"(?>(.*?){fixed})" for fixed in rest[:-1])
    return re.compile(first + middle + (f"(.*){rest[-1]}" if rest else ""), re.S)


def _with_code(text: str) -> str:
    """Escaped, with `commands` and 'names' set off."""
    return _CODE.sub(lambda found: f"<code>{found[1] or found[2]}</code>", str(escape(harmless(text))))
