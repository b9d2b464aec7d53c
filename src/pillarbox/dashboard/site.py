"""From a request to its response: who may do what, which screen, and the steps that every action goes through."""

from __future__ import annotations

import threading
from functools import partial
from typing import Any, Final

from pillarbox.config import Config
from pillarbox.dashboard.actions import ACTIONS, Order, Outcome
from pillarbox.dashboard.language import preferred_language
from pillarbox.dashboard.messages import MOST_BYTES, Fields, Refused, Request, Response, User, link, redirect
from pillarbox.dashboard.options import DashboardOptions
from pillarbox.dashboard.readings import BRIEF
from pillarbox.dashboard.rendering import assets, render
from pillarbox.dashboard.screens import SCREENS
from pillarbox.dashboard.sources import Sources
from pillarbox.dashboard.tickets import Ticket, Tickets
from pillarbox.dashboard.visibility import visible_to
from pillarbox.errors import BrokerUnavailableError, DatabaseUnavailableError, InvalidEventIdError, PillarboxError
from pillarbox.i18n import gettext
from pillarbox.logs import get_logger
from pillarbox.ops import audit
from pillarbox.ops.find import Query, event_id_of

log = get_logger("pillarbox.dashboard")

_NEWS: Final = ("done", "met")
"""Fields of a query that name an action to tell of: one's own, or the one that came first."""


class Site:
    """Safe between threads. ``how_to_enter`` is said to who is not logged in."""

    def __init__(self, config: Config, options: DashboardOptions, secret: str, how_to_enter: str = "") -> None:
        self._config, self._options, self._tickets = config, options, Tickets(secret)
        self._how_to_enter = how_to_enter or gettext("Log in to the application, then open this page again.")
        self._lock = threading.Lock()
        self._sources: Sources | None = None

    @property
    def sources(self) -> Sources:
        """Made at the first request: a server may fork after it has imported the application."""
        with self._lock:
            self._sources = self._sources or Sources(self._config, self._options)
            return self._sources

    def close(self) -> None:
        with self._lock:
            if self._sources is not None:
                self._sources.close()
            self._sources = None

    def answer(self, request: Request) -> Response:
        try:
            return self._route(request)
        except Refused as refused:
            return self._html(request, "refused", refused.status, sentence=refused.sentence, words="")
        except PillarboxError as error:
            code = 503 if isinstance(error, (DatabaseUnavailableError, BrokerUnavailableError)) else 400
            return self._html(request, "refused", code, sentence=gettext("That did not work."), words=str(error))

    def _route(self, request: Request) -> Response:
        name, user, reads = request.path or "now", request.user, request.method in ("GET", "HEAD")
        if reads and name in assets():
            return assets()[name]
        if user is None:
            raise Refused(403, self._how_to_enter)
        query = Fields.parse(request.query)
        if request.method == "POST" and name in ACTIONS:
            return self._perform(request, user, name, query)
        if not reads or name not in SCREENS.keys() | ACTIONS.keys():
            raise Refused(404 if reads else 405, "There is no such page.")
        if name == "events" and (event_id := self._event_named(query["q"])):
            return redirect(link("event", id=event_id))
        news = {kind: query.pop(kind) for kind in _NEWS if kind in query}
        status = self.sources.status()
        shown = SCREENS[name](self.sources, query) if name in SCREENS else self._propose(user, name, query)
        for kind, turn in news.items():
            shown[kind] = self.sources.tables.read(partial(audit.entry, turn=turn))
        shown.setdefault("status", status.reading(None if news else BRIEF))  # after an action none stands in
        return self._html(request, name if shown.get("count", 1) else "nothing", query=query, **shown)

    def _event_named(self, text: str) -> str | None:
        """A UUID may as well be a key or an aggregate's id."""
        try:
            event_id = event_id_of(text)
        except InvalidEventIdError:
            return None
        found = self.sources.find(Query(event_id=event_id), None).reading().value
        return event_id if found is None or found.deliveries else None

    def _propose(self, user: User, name: str, query: Fields) -> dict[str, Any]:
        _must_be_operator(user)
        action = ACTIONS[name]
        subject = link(action.screen, **{field: query[field] for field in action.about})
        turn, last = self.sources.tables.read(lambda c: audit.next_turn(c, subject))  # first: none may slip in between
        found = action.propose(self.sources, query)
        ticket = self._tickets.sign(
            Ticket(turn, found.what, found.count, found.data), self.sources.name, user.name, name
        )
        return {**found.shown, "action": action, "count": found.count, "ticket": ticket, "last": last}

    def _perform(self, request: Request, user: User, name: str, query: Fields) -> Response:
        _must_be_operator(user)
        action, form, tables = ACTIONS[name], _form(request), self.sources.tables
        ticket = self._tickets.check(form["ticket"], self.sources.name, user.name, name)
        order = Order(ticket.data, form, user.name, form["reason"].strip())
        if len(order.reason) > 500 or not any(map(str.isalnum, order.reason)):
            raise Refused(400, gettext("Give a reason, in at most 500 characters. Nothing was changed."))
        if action.typed and form["number"].strip().replace(",", "") != str(ticket.count):
            raise Refused(400, gettext("That is not the number of events. Nothing was changed."))
        outcome = Outcome(0, "failed")
        if not audit.begin(tables, ticket.turn, action=name, what=ticket.what, by=order.by, reason=order.reason):
            self.sources.forget()
            return redirect(link(action.screen, met=ticket.turn))
        try:
            outcome = action.perform(self.sources, order)
        except PillarboxError as error:
            outcome = Outcome(0, "failed", str(error))
        finally:
            log.info("%r: %s %r, for %r: %r", order.by, name, ticket.what, order.reason, outcome)
            tables.write(lambda c: audit.finish(c, ticket.turn, *outcome))
            self.sources.forget()
        if form["first"] or outcome.name in ("failed", "invalid"):
            return redirect(link(name, **{**query, "done": ticket.turn}))
        return redirect(link(action.screen, done=ticket.turn))

    def _html(self, request: Request, template: str, code: int = 200, /, **shown: Any) -> Response:
        language = preferred_language(request.headers.get("accept-language", ""))
        options = self._options if request.user else DashboardOptions()
        shown = visible_to(request.user, options, shown)
        again = f"./{request.path}?{request.query}" if request.method == "POST" and request.path in ACTIONS else None
        return Response(
            code, render(template, language, user=request.user, options=options, again=again, **shown).encode()
        )


def _must_be_operator(user: User) -> None:
    if not user.may_act:
        raise Refused(403, gettext("Only an operator may do this."))


def _form(request: Request) -> Fields:
    """Beside the ticket, the browser's own word that the form is ours."""
    site, origin = request.headers.get("sec-fetch-site"), request.headers.get("origin")
    hosts = (request.headers.get("host"), request.headers.get("x-forwarded-host"))
    if site != "same-origin" and (site or (origin and origin.partition("://")[2] not in hosts)):
        raise Refused(403, gettext("This form was not made for you by this page. Nothing was changed."))
    if len(request.body) > MOST_BYTES:
        raise Refused(413, gettext("This request cannot be understood."))
    return Fields.parse(request.body.decode(errors="replace"))
