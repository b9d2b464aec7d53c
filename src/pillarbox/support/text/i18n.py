"""Mark text for translation.

`gettext` and `ngettext` return an English string that also stores its message ID and arguments. The CLI and the logs
print the string as it is. The dashboard passes the string to `translate`, with the catalog for the reader's language.

Message IDs use `str.format` placeholders and must be string literals, so that they can be extracted. After you add or
reword a message, run `python -m tests.catalogs` and fill in the new entries of the `.po` file.
"""

from __future__ import annotations

from gettext import GNUTranslations, NullTranslations
from io import BytesIO
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from importlib.resources.abc import Traversable


class TranslatableText(str):
    """Formatted English text, together with the message ID and arguments needed to translate it."""

    message_id: str
    plural_id: str | None
    number: int
    arguments: dict[str, object]


def gettext(message_id: str, /, **arguments: object) -> TranslatableText:
    """Format a message in English and mark it for translation.

    >>> gettext("Topic {topic!r} does not exist", topic="orders")
    "Topic 'orders' does not exist"
    """
    return _format(message_id, None, 1, arguments)


def ngettext(message_id: str, plural_id: str, number: int, /, **arguments: object) -> TranslatableText:
    """Format a message that has a plural form. The placeholder `{n}` stands for `number`.

    >>> ngettext("{n:,} event", "{n:,} events", 2000)
    '2,000 events'
    """
    return _format(message_id, plural_id, number, {"n": number, **arguments})


def translate(text: TranslatableText, translations: NullTranslations) -> str:
    """Return the text in the language of `translations`. Arguments that are translatable are translated too."""
    if text.plural_id is None:
        template = translations.gettext(text.message_id)
    else:
        template = translations.ngettext(text.message_id, text.plural_id, text.number)

    arguments = dict(text.arguments)
    for name, value in text.arguments.items():
        if isinstance(value, TranslatableText):
            arguments[name] = translate(value, translations)

    return template.format_map(arguments) if arguments else template


def load_catalog(po_file: Traversable) -> GNUTranslations:
    """Compile a `.po` file in memory, so that there is no `.mo` file to keep up to date. This needs Babel."""
    from babel.messages.mofile import write_mo
    from babel.messages.pofile import read_po

    compiled = BytesIO()
    write_mo(compiled, read_po(BytesIO(po_file.read_bytes())))
    return GNUTranslations(BytesIO(compiled.getvalue()))


def _format(message_id: str, plural_id: str | None, number: int, arguments: dict[str, object]) -> TranslatableText:
    template = message_id if plural_id is None or number == 1 else plural_id
    english = template.format_map(arguments) if arguments else template

    text = TranslatableText(english)
    text.message_id = message_id
    text.plural_id = plural_id
    text.number = number
    text.arguments = arguments
    return text
