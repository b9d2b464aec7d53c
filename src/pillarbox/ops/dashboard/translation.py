"""Choose the reader's language, and translate text into HTML with the gettext catalogs in `locale/`."""

from __future__ import annotations

import re
from gettext import NullTranslations
from importlib.resources import files
from typing import Final

from markupsafe import Markup, escape

from pillarbox.ops.dashboard.redaction import make_printable
from pillarbox.support.text.commands import adapt_commands
from pillarbox.support.text.i18n import TranslatableText, load_catalog, translate

_ACCEPTED_LANGUAGE: Final = re.compile(r"(?:^|,)\s*(en|zh)\b[\w-]*\s*(?:;\s*q=([01](?:\.[0-9]*)?))?", re.I)
_PLACEHOLDER: Final = re.compile(r"\{(\w++)\}")
# Matches `commands` and 'quoted names' in escaped HTML, in which &#39; is a single quote.
_CODE_SPAN: Final = re.compile(r"`([^`]+)`|(?<![A-Za-z])&#39;(.{1,300}?)&#39;(?![A-Za-z])")

_MAX_HEADER_LENGTH: Final = 200


def preferred_language(accept_language: str) -> str:
    """Return the supported language that an Accept-Language header ranks highest.

    >>> preferred_language("de, en;q=0.5, zh-TW;q=0.8"), preferred_language("fr")
    ('zh', 'en')
    """
    best_language = "en"
    best_weight = 0.0
    for code, quality in _ACCEPTED_LANGUAGE.findall(accept_language[:_MAX_HEADER_LENGTH]):
        weight = float(quality or 1)
        if weight > best_weight:
            best_language = code.lower()
            best_weight = weight

    return best_language


class Translator:
    """Translates into one language. The templates call its methods as functions and filters."""

    def __init__(self, language: str) -> None:
        self.language = language
        catalog_file = files(__package__) / "locale" / f"{language}.po"
        self.translations = NullTranslations() if language == "en" else load_catalog(catalog_file)

    def gettext(self, message_id: str, /, **arguments: object) -> Markup:
        """Translate a message from a template and insert the escaped arguments.

        >>> str(Translator("en").gettext("{n} of {key}", n=2000, key="<b>"))
        '2,000 of <bdi>&lt;b&gt;</bdi>'
        """
        return _format_html(self.translations.gettext(message_id), arguments)

    def ngettext(self, message_id: str, plural_id: str, number: int, /, **arguments: object) -> Markup:
        """Translate a message that has a plural form. The placeholder `{n}` stands for `number`."""
        return _format_html(self.translations.ngettext(message_id, plural_id, number), {"n": number, **arguments})

    def translate(self, text: str, max_length: int = 700) -> Markup:
        """Translate text from Python code, such as an error. Only a `TranslatableText` is translated, not a `str`."""
        translatable = isinstance(text, TranslatableText)
        if isinstance(text, TranslatableText):
            text = adapt_commands(translate(text, self.translations))
        if len(text) > max_length:
            text = f"{text[:max_length]}…"

        html = _escape_with_code_spans(text)
        if not translatable and self.language != "en":
            html = f'<span lang="en">{html}</span>'
        return Markup(html)

    def duration(self, seconds: float) -> Markup:
        """Format a duration in its two largest units."""
        whole_seconds = int(seconds)
        if 0.001 <= seconds < 1:
            return self.gettext("{milliseconds} ms", milliseconds=int(seconds * 1000))

        if whole_seconds < 60:
            shown = Markup(f"{max(0.0, seconds):.1f}") if seconds < 10 else whole_seconds
            return self.gettext("{seconds} s", seconds=shown)

        if whole_seconds < 3_600:
            return self.gettext("{minutes} min {seconds} s", minutes=whole_seconds // 60, seconds=whole_seconds % 60)

        if whole_seconds < 86_400:
            return self.gettext(
                "{hours} h {minutes} min", hours=whole_seconds // 3_600, minutes=whole_seconds // 60 % 60
            )

        return self.gettext("{days} d {hours} h", days=whole_seconds // 86_400, hours=whole_seconds // 3_600 % 24)


def _format_html(template: str, arguments: dict[str, object]) -> Markup:
    def format_argument(placeholder: re.Match[str]) -> str:
        value = arguments[placeholder[1]]
        if isinstance(value, int):
            return f"{value:,}"
        if isinstance(value, Markup):
            return value
        return Markup("<bdi>{}</bdi>").format(make_printable(str(value)))

    return Markup(_PLACEHOLDER.sub(format_argument, _escape_with_code_spans(template)))


def _escape_with_code_spans(text: str) -> str:
    """Escape the text, and wrap `commands` and 'quoted names' in <code> elements."""
    html = str(escape(make_printable(text)))
    return _CODE_SPAN.sub(lambda match: f"<code>{match[1] or match[2]}</code>", html)
