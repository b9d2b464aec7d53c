"""The read model of one outbox, as questions that all open pages share."""

from __future__ import annotations

import time
from collections.abc import Callable, Hashable
from contextlib import ExitStack
from dataclasses import replace
from datetime import datetime, timedelta
from functools import partial
from typing import Final, TypeVar

from sqlalchemy import Connection

from pillarbox import doctor
from pillarbox.config import Config
from pillarbox.dashboard.options import DashboardOptions
from pillarbox.dashboard.readings import PATIENCE, Question, Questions
from pillarbox.errors import DeadlineExceededError
from pillarbox.i18n import gettext
from pillarbox.ops import audit, consumers
from pillarbox.ops.find import Found, Query, find
from pillarbox.ops.open_systems import open_places
from pillarbox.ops.places import InboxPlace, Places
from pillarbox.ops.reconcile import Report, Scope, reconcile
from pillarbox.ops.status import Status
from pillarbox.ops.trace import Trace, trace
from pillarbox.relay_factory import open_monitor

T = TypeVar("T")

_DOCTOR_EVERY: Final = 60.0
_RECONCILE_SECONDS: Final = 30.0


class Sources:
    """Raises what is wrong with the URLs, and connects to nothing before it is asked."""

    def __init__(self, config: Config, options: DashboardOptions) -> None:
        self.config, self._options = config, options
        with ExitStack() as stack:
            self.monitor = stack.enter_context(open_monitor(config, options.inboxes))
            own = stack.enter_context(open_places({gettext("outbox"): config}))
            others = stack.enter_context(open_places({}, options.inboxes))
            self._opened = stack.pop_all()
        self.tables, self.name = own.outboxes[0].tables, f"{own.inboxes[0].name} {config.table_prefix}"
        inboxes = {one.name: one for one in (*own.inboxes, *others.inboxes)}  # the same as for a diagnosis
        self.places = replace(own, inboxes=tuple(inboxes.values()))
        self._panels = Questions(at_once=64)
        self._searches = Questions(at_once=2)  # anybody can make up new ones: they must leave connections to the rest
        self._traces = Questions(at_once=2)

    def status(self) -> Question[Status]:
        return self._panels.ask("status", self.monitor.status)

    def outbox(self, name: str, read: Callable[[Connection], T]) -> Question[T]:
        return self._panels.ask(name, partial(self.tables.read, read))

    def search(self, key: Hashable, read: Callable[[Connection], T]) -> Question[T]:
        return self._searches.ask(key, partial(self.tables.read, read))

    def inboxes(self) -> dict[str, Question[consumers.InboxFacts]]:
        return {one.name: self._panels.ask(one.name, partial(self.read_inbox, one)) for one in self.places.inboxes}

    def read_inbox(self, inbox: InboxPlace) -> consumers.InboxFacts:
        # Without the outbox's word on what is settled, all is shown.
        settled = self.outbox("settled", _settled_at).reading(PATIENCE / 2).value
        within = None if settled is None else time.monotonic() - settled
        return inbox.tables.read(partial(consumers.of_inbox, within=within, optional=inbox.optional))

    def metrics(self) -> dict[str, Question[list[tuple[str, str, float]]]]:
        return {url: self._panels.ask(url, partial(consumers.of_process, url)) for url in self._options.metrics}

    def logs(self) -> dict[str, Question[list[audit.Entry]]]:
        return {"outbox": self.outbox("log", audit.of_outbox)} | {
            one.name: self._panels.ask(("log", one.name), partial(one.tables.read, audit.of_inbox))
            for one in self.places.inboxes
        }

    def doctor(self) -> Question[doctor.Report]:
        options = doctor.Options(inbox=next(iter(self._options.inboxes), None), timeout=20.0)
        return self._panels.ask("doctor", partial(doctor.examine, self.config, options), _DOCTOR_EVERY)

    def ghosts(self, noticed: datetime | None, since: timedelta) -> Question[Report]:
        deadline = time.monotonic() + _RECONCILE_SECONDS

        def in_time(rows: int) -> None:
            if time.monotonic() > deadline:
                raise DeadlineExceededError("There are too many events to compare them here.", fix="Run the command.")

        compare = partial(reconcile, self.places, Scope(since), examples=20, told=in_time)
        return self._panels.ask(("ghosts", noticed), compare, 4 * _RECONCILE_SECONDS)

    def find(self, query: Query, before: int | None) -> Question[Found]:
        """Who asks to look further back will wait a little longer."""
        search = partial(find, self.tables, query, limit=30, before=before, seconds=0.1 if before is None else 1.5)
        return self._searches.ask((query, before), search)

    def trace(self, event_id: str) -> Question[Trace]:
        return self._traces.ask(event_id, partial(trace, self.places, event_id))

    def trace_in_outbox(self, event_id: str) -> Question[Trace]:
        """To be shown while a broker or an inbox keeps the whole trace waiting."""
        alone = Places((replace(self.places.outboxes[0], broker=None),))
        return self._searches.ask(event_id, partial(trace, alone, event_id))

    def forget(self) -> None:
        for questions in (self._panels, self._searches, self._traces):
            questions.forget()

    def close(self) -> None:
        for questions in (self._panels, self._searches, self._traces):
            questions.wait(PATIENCE)
        self._opened.close()


def _settled_at(connection: Connection) -> float | None:
    ago = consumers.settled_ago(connection)
    return None if ago is None else time.monotonic() - ago
