"""The dashboard of several outboxes: a list of all of them, and each outbox's own dashboard under its name."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from pillarbox.errors import PillarboxError
from pillarbox.ops.dashboard.cache import CachedQuery
from pillarbox.ops.dashboard.http import NOT_FOUND, Fields, HttpError, Request, Response
from pillarbox.ops.dashboard.options import DashboardOptions
from pillarbox.ops.dashboard.outbox_search import search_outboxes
from pillarbox.ops.dashboard.rendering import static_files
from pillarbox.ops.dashboard.site import Site
from pillarbox.ops.status.monitor import Status
from pillarbox.ops.status.outboxes import OutboxHealth, remove_duplicates, sort_worst_first
from pillarbox.support.config import Config
from pillarbox.support.text.commands import selecting_outbox


class OutboxList:
    """Handles requests like a `Site`. The path `NAME/SCREEN` leads to a screen of the outbox `NAME`."""

    def __init__(
        self, outboxes: Mapping[str, Config], options: DashboardOptions, secret: str, login_hint: str = ""
    ) -> None:
        self.sites = {
            name: Site(config, options, secret, login_hint=login_hint, name=name, outboxes=outboxes)
            for name, config in outboxes.items()
        }
        self._root = Site(Config(), options, secret, login_hint)  # It renders pages, but never connects.

    def close(self) -> None:
        for site in self.sites.values():
            site.close()

    def handle(self, request: Request) -> Response:
        name, _, screen = request.path.partition("/")
        if name in self.sites:
            with selecting_outbox(name):
                return self.sites[name].handle(replace(request, path=screen))
        if request.user is None or request.path in static_files():
            return self._root.handle(request)

        try:
            if request.path or request.method not in ("GET", "HEAD"):
                raise HttpError(404, NOT_FOUND)
            return self._list_outboxes(request, Fields.parse(request.query))
        except HttpError as error:
            return self._root.render(request, "error", error.status, message=error.message, detail="", is_list=True)

    def _list_outboxes(self, request: Request, query: Fields) -> Response:
        # Start all queries before waiting for any, so that the page waits only once for the outboxes that are frozen.
        statuses: dict[str, CachedQuery[Status]] = {}
        rows = []
        for name, site in self.sites.items():
            try:
                statuses[name] = site.sources.status()
            except PillarboxError as error:
                rows.append(OutboxHealth(name, status=None, error=error))

        term = query["q"].strip()
        search = None
        if term:
            sources = {name: self.sites[name].sources for name in statuses}
            search = search_outboxes(sources, term)

        for name, status in statuses.items():
            result = status.result()
            rows.append(OutboxHealth(name, status=result.value, error=result.error))

        return self._root.render(
            request,
            "outboxes",
            query=query,
            outboxes=sort_worst_first(remove_duplicates(rows)),
            search=search,
            is_list=True,
        )


def build_site(
    outboxes: Mapping[str, Config],
    options: DashboardOptions,
    secret: str,
    login_hint: str = "",
    configured: Mapping[str, Config] | None = None,
) -> Site | OutboxList:
    """Return the dashboard of these outboxes. A single outbox has no list.

    If that outbox was selected from several, `configured` has all of them.
    """
    if len(outboxes) == 1:
        return Site(next(iter(outboxes.values())), options, secret, login_hint, outboxes=configured)
    return OutboxList(outboxes, options, secret, login_hint)
