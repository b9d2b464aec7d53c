"""The translation catalogs match the sources. If a test fails, run `python -m tests.catalogs` and translate."""

import re
from functools import cache

import pytest
from babel.messages.catalog import Catalog, Message

from pillarbox.ops.dashboard.translation import Translator
from pillarbox.support.text.commands import selecting_outbox
from pillarbox.support.text.i18n import gettext, ngettext
from tests.catalogs import CATALOGS, CatalogFile

each_catalog = pytest.mark.parametrize("file", CATALOGS, ids=lambda file: file.sources.name)
extract = cache(CatalogFile.extract)


def message_ids(catalog: Catalog) -> set[object]:
    return {tuple(message.id) if message.pluralizable else message.id for message in catalog if message.id}


def translations_of(message: Message) -> list[str]:
    return list(message.string) if message.pluralizable else [message.string]


@each_catalog
def test_every_message_is_translated(file: CatalogFile) -> None:
    catalog = file.read()

    assert message_ids(extract(file)) - message_ids(catalog) == set()
    assert [entry.id for entry in catalog if entry.id and (entry.fuzzy or not all(translations_of(entry)))] == []


@each_catalog
def test_no_translation_is_obsolete(file: CatalogFile) -> None:
    catalog = file.read()

    assert message_ids(catalog) - message_ids(extract(file)) == set()
    assert not catalog.obsolete


@each_catalog
@pytest.mark.parametrize("pattern", [r"\{\w+[^{}]*\}", r"`pillarbox [^`]+`"], ids=["placeholders", "commands"])
def test_translations_keep_the_placeholders_and_commands(file: CatalogFile, pattern: str) -> None:
    different = [
        message.id
        for message in file.read()
        for translation in translations_of(message)
        if {*re.findall(pattern, message.id[-1] if message.pluralizable else message.id)}
        != {*re.findall(pattern, translation)}
    ]

    assert different == []


def test_marked_text_is_english_until_it_is_translated() -> None:
    text = gettext("Unknown: no response from {systems}.", systems=gettext("broker"))

    assert text == "Unknown: no response from broker."
    assert Translator("zh").translate(text) == "状态未知：消息队列 没有响应。"  # noqa: RUF001


def test_braces_in_an_argument_are_not_placeholders() -> None:
    text = ngettext("{n} key: {key}", "{n} keys: {key}", 2, key="{n.__class__}")

    assert Translator("zh").translate(text) == "2 keys: {n.__class__}"


def test_a_command_in_the_dashboards_advice_selects_the_pages_outbox() -> None:
    advice = gettext("Run `pillarbox failures discard --key KEY`.")

    with selecting_outbox("acme"):
        html = Translator("en").translate(advice)

    assert "<code>pillarbox failures discard --outbox acme --key KEY</code>" in html
