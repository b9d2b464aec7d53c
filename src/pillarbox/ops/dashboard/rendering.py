"""Render the templates. Every value that a template prints is escaped, truncated and made printable."""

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

from pillarbox.core.retention.inbox_pruner import OLD_EVENT_DAYS
from pillarbox.db.sql.states import EventState
from pillarbox.errors import InvalidEventIdError, MalformedMessageError
from pillarbox.ops.dashboard import previews
from pillarbox.ops.dashboard.http import Response, link
from pillarbox.ops.dashboard.overview import find_blocker, list_awaited_consumers
from pillarbox.ops.dashboard.pipeline import count_consumers_with_problems
from pillarbox.ops.dashboard.redaction import make_printable, mask_json
from pillarbox.ops.dashboard.translation import Translator
from pillarbox.ops.search.find import parse_event_id
from pillarbox.ops.sql.consumer_health import count_last_hour
from pillarbox.ops.sql.snapshot import LATE_SECONDS
from pillarbox.ops.status.causes import CAUSES
from pillarbox.ops.status.diagnose import runbook, runbooks
from pillarbox.ops.status.diagnose.relays import format_ranges, is_unresponsive
from pillarbox.support.text.commands import adapt_commands

_CONTENT_TYPES: Final = {
    "css": "text/css; charset=utf-8",
    "js": "text/javascript; charset=utf-8",
    "svg": "image/svg+xml",
}
_TRACEPARENT: Final = re.compile(r'"traceparent": ?"[0-9a-f]{2}-([0-9a-f]{32})-')
# Maps a screen to the other screen whose template it uses.
_SHARED_TEMPLATES: Final = {"close": "ack", "discard": "replay", "release": "replay", "resume": "pause"}


def render(screen: str, language: str, /, **context: Any) -> str:
    """Render a screen with the template of the same name. The exceptions are listed in `_SHARED_TEMPLATES`."""
    template = _environment(language).get_template(f"{_SHARED_TEMPLATES.get(screen, screen)}.html")
    return template.render(screen=screen, **context)


@cache
def static_files() -> dict[str, Response]:
    """Return the static files by name. Links to them include a content hash, so browsers can cache them for a year."""
    responses = {}
    for path in files(__package__).joinpath("static").iterdir():
        _, _, extension = path.name.rpartition(".")
        content_type = _CONTENT_TYPES.get(extension)
        if content_type:
            headers = {"Content-Type": content_type, "Cache-Control": "max-age=31536000"}
            responses[path.name] = Response(200, path.read_bytes(), headers)

    return responses


@cache
def _environment(language: str) -> Environment:
    translator = Translator(language)
    environment = Environment(
        loader=PackageLoader(__package__),
        extensions=["jinja2.ext.i18n"],
        autoescape=True,
        finalize=_finalize,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        auto_reload=False,
    )

    environment.install_gettext_callables(translator.gettext, translator.ngettext)  # type: ignore[attr-defined]
    environment.filters.update(
        translate=translator.translate,
        duration=translator.duration,
        time=_format_time,
        number="{:,.0f}".format,
        mask_json=mask_json,
        adapt_commands=adapt_commands,
        digest=lambda text: hashlib.sha256(text.encode()).hexdigest()[:16],
        trace_id=_extract_trace_id,
        format_ranges=format_ranges,
    )
    environment.tests["event_id"] = _is_event_id
    environment.tests["malformed"] = lambda error: error.startswith(MalformedMessageError.__name__)
    environment.tests["delaying_handlers"] = lambda finding: CAUSES[finding.cause].delays_handling

    static_content = b"".join(file.body for _, file in sorted(static_files().items()))
    environment.globals.update(
        language=language,
        link=lambda screen, query={}, /, **overrides: escape(link(screen, **{**query, **overrides})),
        version=hashlib.sha256(static_content).hexdigest()[:8],
        runbook=cache(partial(_render_runbook, translator)),
        find_blocker=find_blocker,
        list_awaited_consumers=list_awaited_consumers,
        count_consumers_with_problems=count_consumers_with_problems,
        count_last_hour=count_last_hour,
        EventState=EventState,
        is_unresponsive=is_unresponsive,
        LATE_SECONDS=LATE_SECONDS,
        CAUSES=CAUSES,
        MAX_DELIVERIES=previews.MAX_DELIVERIES,
        MAX_GROUPS_SHOWN=previews.MAX_GROUPS_SHOWN,
        OLD_EVENT_DAYS=OLD_EVENT_DAYS,
        MAX_HELD_COUNTED=previews.MAX_HELD_COUNTED,
    )
    return environment


def _finalize(value: object) -> object:
    if isinstance(value, str) and not isinstance(value, Markup):
        return make_printable(value)
    return value


def _is_event_id(text: str) -> bool:
    """Return whether the event screen accepts this ID. A consumer may also park the messages of other producers."""
    try:
        parse_event_id(text)
    except InvalidEventIdError:
        return False
    return True


def _extract_trace_id(headers: str | None) -> str | None:
    match = _TRACEPARENT.search(headers or "")
    return match[1] if match else None


def _format_time(timestamp: datetime, exact: bool = False) -> Markup:
    """Format a time in UTC. In the browser, page.js adds the reader's local time."""
    precision = "milliseconds" if exact else "seconds"
    iso = timestamp.astimezone(UTC).replace(tzinfo=None).isoformat(timespec=precision)
    return Markup('<time datetime="{}Z">{} <small>UTC</small></time>').format(iso, iso.replace("T", " "))


def _render_runbook(translator: Translator, name: str) -> tuple[str, Markup] | None:
    """Return a runbook's title and body, or None if it does not exist. References to other runbooks become links."""
    if name not in runbooks():
        return None

    english = runbook(name)
    text = translator.translations.gettext(english)
    title, _, body = text.partition("\n")

    body = re.sub(r"`pillarbox runbook ([a-z-]+)`", r"[\1](./runbook?name=\1)", body)
    html = MarkdownIt("commonmark", {"html": False}).render(body)
    if text == english:
        html = f'<div lang="en">{html}</div>'

    return title.lstrip("# "), Markup(html)
