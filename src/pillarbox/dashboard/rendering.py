"""From values to HTML. Whatever a template prints is escaped, cut, and rid of control characters."""

from __future__ import annotations

import hashlib
import re
from datetime import UTC, datetime
from functools import cache, partial
from importlib.resources import files
from typing import Any, Final

from jinja2 import Environment, PackageLoader, StrictUndefined
from markdown_it import MarkdownIt
from markupsafe import Markup, escape

from pillarbox.dashboard.language import Translator
from pillarbox.dashboard.messages import Response, link
from pillarbox.dashboard.overview import obstacle
from pillarbox.dashboard.payloads import harmless, masked, trace_id
from pillarbox.ops import previews
from pillarbox.ops.dead_letters import reason_id
from pillarbox.ops.diagnose import MANUALLY_CLOSED_CAUSES, runbook, runbooks
from pillarbox.ops.diagnose.relays import format_ranges, is_unresponsive
from pillarbox.ops.facts import LATE_SECONDS

_TYPES: Final = {"css": "text/css; charset=utf-8", "js": "text/javascript; charset=utf-8", "svg": "image/svg+xml"}


def render(template: str, language: str, /, **shown: Any) -> str:
    return _environment(language).get_template(f"{template}.html").render(screen=template, **shown)


@cache
def assets() -> dict[str, Response]:
    """By file name. Links to them carry a hash, so browsers may keep them."""
    return {
        one.name: Response(200, one.read_bytes(), {"Content-Type": kind, "Cache-Control": "max-age=31536000"})
        for one in files(__package__).joinpath("static").iterdir()
        if (kind := _TYPES.get(one.name.rpartition(".")[2]))
    }


@cache
def _environment(code: str) -> Environment:
    translator = Translator(code)
    environment = Environment(
        loader=PackageLoader(__package__),
        extensions=["jinja2.ext.i18n"],
        autoescape=True,
        finalize=lambda value: harmless(value) if isinstance(value, str) and not isinstance(value, Markup) else value,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        auto_reload=False,
    )
    environment.install_gettext_callables(translator.gettext, translator.ngettext)  # type: ignore[attr-defined]
    environment.filters.update(translate=translator.translate, duration=translator.duration, time=_time, number=_number)
    environment.filters.update(masked=masked, reason_id=reason_id, trace_id=trace_id, runs=format_ranges)
    environment.globals.update(
        language=code,
        link=lambda screen, query={}, /, **more: escape(link(screen, **{**query, **more})),
        version=hashlib.sha256(b"".join(one.body for _, one in sorted(assets().items()))).hexdigest()[:8],
        runbook=cache(partial(_runbook, translator)),
        obstacle=obstacle,
        is_silent=is_unresponsive,
        LATE=LATE_SECONDS,
        MANUALLY_CLOSED_CAUSES=MANUALLY_CLOSED_CAUSES,
        MOST=previews.MOST,
        MOST_BEHIND=previews.MOST_BEHIND,
    )
    return environment


def _number(value: float) -> str:
    if 0 < value < 0.1:
        return "< 0.1"
    return f"{value:.1f}" if isinstance(value, float) and 0 < value < 10 else f"{value:,.0f}"


def _time(moment: datetime, exact: bool = False) -> Markup:
    """By the database's clock, in UTC; the script puts the reader's time before it."""
    written = moment.astimezone(UTC).replace(tzinfo=None).isoformat(timespec="milliseconds" if exact else "seconds")
    return Markup('<time datetime="{}Z">{} <small>UTC</small></time>').format(written, written.replace("T", " "))


def _runbook(translator: Translator, name: str) -> tuple[str, Markup] | None:
    """Its title and the rest, with links to the runbooks that it names."""
    if name not in runbooks():
        return None
    text = translator.translations.gettext(english := runbook(name))
    title, _, rest = text.partition("\n")
    linked = re.sub(r"`pillarbox runbook ([a-z-]+)`", r"[\1](./runbook?name=\1)", rest)
    html = MarkdownIt("commonmark", {"html": False}).render(linked)
    return title.lstrip("# "), Markup(html if text != english else f'<div lang="en">{html}</div>')
