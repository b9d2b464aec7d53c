"""Render the Jinja templates in `templates/`.

Reports quote text that comes from servers. Every value that a template prints is therefore escaped, and its control
characters are replaced with visible escape sequences.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from functools import cache
from gettext import NullTranslations
from importlib.resources import files
from typing import TYPE_CHECKING, Any, Final

from jinja2 import Environment, PackageLoader, StrictUndefined
from markupsafe import Markup

from pillarbox.support.text.i18n import TranslatableText, gettext, load_catalog, ngettext, translate
from pillarbox_lab.model import ACTOR_NAMES, FaultResult, NotVisible, Run
from pillarbox_lab.report import analysis, phrases
from pillarbox_lab.report.timeline import build_diagram
from pillarbox_lab.verdict import OUTCOME_NAMES

if TYPE_CHECKING:
    from pillarbox_lab.kafka.experiment import Experiment

HTML_FILES: Final = {"en": "report.html", "zh": "report.zh.html"}
"""The file name of the HTML report in each language."""


def render_html(run: Run, language: str, experiments: Sequence[Experiment] = ()) -> str:
    """Render a self-contained HTML page. `experiments` are the results of `pillarbox lab kafka`, if there are any."""
    return _html_environment(language).get_template("report.html").render(run=run, experiments=experiments)


def render_markdown(run: Run) -> str:
    """Render a shorter report in English, for a pull request or a wiki."""
    environment = _create_environment(_escape_markdown, autoescape=False)
    environment.filters["code_block"] = _format_code_block
    return environment.get_template("report.md").render(run=run).rstrip() + "\n"


def translate_text(text: str, language: str) -> str:
    """Translate a text if the catalog contains it, and return it unchanged otherwise.

    Plain strings are looked up too, because a `TranslatableText` that has no placeholders becomes a plain string when
    a run is saved.
    """
    catalog = _catalog(language)
    if isinstance(text, TranslatableText):
        return translate(text, catalog)
    return catalog.gettext(text) if text else text  # gettext("") would return the catalog's header


@cache
def _catalog(language: str) -> NullTranslations:
    return NullTranslations() if language == "en" else load_catalog(files(__package__) / "locale" / f"{language}.po")


@cache
def _html_environment(language: str) -> Environment:
    def finalize(value: object) -> object:
        if isinstance(value, TranslatableText):
            value = translate_text(value, language)

        if isinstance(value, str) and not isinstance(value, Markup):
            return phrases.make_printable(value)
        return value

    environment = _create_environment(finalize, autoescape=True)
    environment.globals.update(language=language, HTML_FILES=HTML_FILES, _=gettext, ngettext=ngettext)
    environment.filters.update(
        translate=lambda text: translate_text(text, language),
        number="{:,}".format,
        name=lambda id_: phrases.capitalize_first(translate_text(phrases.label(id_).name, language)),
    )
    return environment


def _create_environment(finalize: Callable[[Any], object], *, autoescape: bool) -> Environment:
    environment = Environment(
        loader=PackageLoader(__package__),
        autoescape=autoescape,
        finalize=finalize,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        keep_trailing_newline=True,
        auto_reload=False,
    )

    environment.globals.update(
        analysis=analysis,
        phrases=phrases,
        build_diagram=build_diagram,
        FaultResult=FaultResult,
        OUTCOME_NAMES=OUTCOME_NAMES,
        ACTOR_NAMES=ACTOR_NAMES,
    )
    environment.filters.update(
        shorten=phrases.truncate,
        timestamp=phrases.format_timestamp,
        duration=phrases.format_duration,
        one_line=phrases.format_value,
        times=phrases.describe_times,
        name=lambda id_: phrases.capitalize_first(phrases.label(id_).name),
    )
    environment.tests.update(
        not_visible=lambda value: isinstance(value, NotVisible),
        list=lambda value: isinstance(value, list | tuple),
    )

    return environment


def _escape_markdown(value: object) -> object:
    """Put a value on one line, and escape the characters that are special in Markdown or HTML."""
    if isinstance(value, Markup):
        return value
    line = " ".join(phrases.make_printable(str(value)).split())
    return re.sub(r"[\\`<>\[\]_#|]", r"\\\g<0>", line).replace("&", "&amp;")


def _format_code_block(text: str) -> Markup:
    """Wrap a text in a fence that is longer than any run of backticks in it."""
    fence = "```"
    while fence in text:
        fence += "`"
    return Markup(f"{fence}text\n{phrases.make_printable(text)}\n{fence}")
