"""What an operator can do. Each action is proposed first, and its form's ticket names exactly what was shown."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, Final, NamedTuple

from sqlalchemy import Connection

from pillarbox.brokers import dead_letters as of_consumers
from pillarbox.brokers.registry import open_dead_letters
from pillarbox.dashboard.messages import Fields, Refused
from pillarbox.dashboard.sources import Sources
from pillarbox.errors import PillarboxError
from pillarbox.i18n import gettext
from pillarbox.ops import consumers, effects, held, previews, replay, requeue
from pillarbox.ops.dead_letters import DeadFilter
from pillarbox.ops.diagnose import MANUALLY_CLOSED_CAUSES
from pillarbox.ops.discrepancies import Discrepancy, Kind
from pillarbox.ops.find import event_id_of, moment_of
from pillarbox.ops.places import InboxPlace
from pillarbox.ops.status import acknowledge
from pillarbox.relay_factory import broker_to_read, broker_url

FIRST_SECONDS: Final = 6.0
"""For the broker's word on the one that is sent first."""


@dataclass(frozen=True, slots=True)
class Proposal:
    """``what`` is for the log, ``data`` for the ticket, ``shown`` for the template. ``count`` 0: nothing is left."""

    what: str
    count: int
    data: Any
    shown: Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class Order:
    """A proposal's ``data`` as it came back, with what the operator has filled in."""

    data: Any
    form: Fields
    by: str
    reason: str


class Outcome(NamedTuple):
    changed: int
    name: str = "done"
    detail: str = ""


@dataclass(frozen=True, slots=True)
class Action:
    """``screen``: where it belongs. ``about``: the fields of the query that name its subject; actions on one subject
    exclude each other. ``typed``: it cannot be undone, and the operator has to type the count."""

    screen: str
    about: tuple[str, ...]
    propose: Callable[[Sources, Fields], Proposal]
    perform: Callable[[Sources, Order], Outcome]
    typed: bool = False


_NOTHING: Final = Proposal("", 0, None, {})

# Findings ---------------------------------------------------------------------------------------------------------


def _finding(sources: Sources, query: Fields) -> Proposal:
    found = [one for one in sources.monitor.status().findings if one.cause == query["cause"]]
    sizes = [one.events for one in found]
    return Proposal(query["cause"], len(found), [query["cause"], sizes], {"findings": found})


def _ack(sources: Sources, order: Order) -> Outcome:
    sources.tables.write(lambda c: acknowledge(c, order.data[0], by=order.by, reason=order.reason))
    return Outcome(1)


def _to_settle(sources: Sources, query: Fields) -> Proposal:
    return _finding(sources, query) if query["cause"] in MANUALLY_CLOSED_CAUSES else _NOTHING


def _settle(sources: Sources, order: Order) -> Outcome:
    if _finding(sources, Fields(cause=order.data[0])).data != order.data:  # it would close what nobody has seen
        return Outcome(0)
    sources.tables.write(lambda c: acknowledge(c, order.data[0], by=order.by, reason=order.reason, settled=True))
    return Outcome(1)


# The relays' dead letters, and orphans ----------------------------------------------------------------------------


def _dead(sources: Sources, query: Fields) -> Proposal:
    group = DeadFilter(query.get("type"), query.get("to"), without_event=not query["to"])
    which = [event_id_of(query["id"])] if query["id"] else group
    found = sources.tables.read(lambda c: previews.dead(c, which, query["to"], query["why"]))
    data = [[*found.letters.ids], [*found.letters.dests], found.letters.died_by]
    what = " → ".join(filter(None, (query["id"] or query["type"], query["to"])))
    return Proposal(what, len(found.letters), data, {"dead": found, "status": sources.status().reading()})


def _counted(order: Order) -> replay.Counted:
    ids, dests, died_by = order.data
    return replay.Counted(ids, dests, datetime.fromisoformat(died_by), 0)


def _replay(sources: Sources, order: Order) -> Outcome:
    letters = _counted(order)[: 1 if order.form["first"] else None]
    moved = sum(replay.replay(sources.tables, letters, by=order.by, reason=order.reason))
    if not moved or len(letters) > 1:
        return Outcome(moved)
    unsent = replay.unsent_first(sources.tables, letters, FIRST_SECONDS)
    if unsent is None:
        return Outcome(1, "confirmed")
    return Outcome(1, "dead again", unsent.error or "") if unsent.state == "DEAD" else Outcome(1, "unconfirmed")


def _bury(sources: Sources, order: Order) -> Outcome:
    return Outcome(replay.discard(sources.tables, _counted(order), by=order.by, reason=order.reason))


def _orphans(sources: Sources, query: Fields) -> Proposal:
    if query["id"]:
        named = requeue.listed(sources.tables, [Discrepancy(Kind.ORPHAN, event_id_of(query["id"]))])
        found = [one for batch in named for one in batch]
    else:
        found = previews.orphans(sources.tables)
    ids = [one.event.event_id for one in found]
    return Proposal(query["id"] or "orphans", len(found), ids, {"examples": found[: previews.EXAMPLES]})


def _requeue(sources: Sources, order: Order) -> Outcome:
    found = requeue.listed(sources.tables, [Discrepancy(Kind.ORPHAN, one) for one in order.data])
    return Outcome(requeue.requeue(sources.tables, found, by=order.by, reason=order.reason).requeued)


# Held keys --------------------------------------------------------------------------------------------------------


def _hold(sources: Sources, query: Fields) -> Proposal:
    hold, line = sources.tables.read(lambda c: previews.hold(c, query["key"], query["to"]))
    if hold is None or hold.mode == "drain":
        return _NOTHING
    data = [hold.key, hold.destination, hold.head_event_id, hold.mode]
    return Proposal(f"{hold.key} → {hold.destination}", 1, data, {"hold": hold, "line": line})


def _release(sources: Sources, order: Order) -> Outcome:
    key, destination, *seen = order.data
    return Outcome(held.release_key(sources.tables, key, destination, seen=held.Seen(*seen)))


def _skip(sources: Sources, order: Order) -> Outcome:
    key, destination, *seen = order.data
    return Outcome(held.skip(sources.tables, key, destination, by=order.by, reason=order.reason, seen=held.Seen(*seen)))


# Consumers --------------------------------------------------------------------------------------------------------


def _inbox(sources: Sources, name: str) -> InboxPlace:
    for one in sources.places.inboxes:
        if one.name == name:
            return one
    raise Refused(404, gettext("There is no such page."))


def _given_up(sources: Sources, query: Fields) -> Proposal:
    for one in sources.read_inbox(_inbox(sources, query["inbox"])).given_up:
        if (one.consumer, one.source, one.reason_id) == (query["consumer"], query["source"], query["why"]):
            broker_url(sources.config)  # without one, say so before a reason is typed
            data = [query["inbox"], one.consumer, one.source, one.event_ids]
            return Proposal(
                f"{one.source} → {one.consumer}",
                len(one.event_ids),
                data,
                {"group": one, "status": sources.status().reading()},
            )
    return _NOTHING


def _redeliver(sources: Sources, order: Order) -> Outcome:
    inbox, consumer, source, ids = order.data
    tables, sent = _inbox(sources, inbox).tables, list[of_consumers.DeadLetterMessage]()
    before = moment_of(tables, timedelta(0))
    most = len(ids) if "" in ids else None  # all messages without an id are counted as one
    choice = of_consumers.DeadLetterFilter(frozenset(ids), limit=1 if order.form["first"] else most)
    with open_dead_letters(broker_to_read(broker_url(sources.config)), consumer, source) as queue:
        request = of_consumers.ReplayRequest(order.by, order.reason, datetime.now(UTC))
        of_consumers.replay(queue, choice, request, on_message=sent.append)
    if len(sent) != 1:
        return Outcome(len(sent))
    applied, error = consumers.fate(tables, consumer, sent[0].event_id, before, FIRST_SECONDS)
    return Outcome(1, "applied" if applied else "dead again" if error else "unconfirmed", error or "")


def _effect(sources: Sources, query: Fields) -> Proposal:
    inbox = _inbox(sources, query["inbox"])
    if not any(one.id == query["effect"] for one in sources.read_inbox(inbox).in_doubt):
        return _NOTHING
    found = inbox.tables.read(lambda c: effects.details(c, query["effect"]))
    return Proposal(found.effect.id, 1, [inbox.name, found.effect.id, found.effect.attempts], {"details": found})


def _resolve(sources: Sources, order: Order) -> Outcome:
    inbox, effect_id, attempts = order.data
    kind: Any = order.form["verdict"]
    try:
        decision = effects.Decision(kind, order.by, order.reason, order.form.get("answer"))
    except PillarboxError as error:
        return Outcome(0, "invalid", str(error))

    def unless_called_again(connection: Connection) -> Outcome:
        if effects.details(connection, effect_id).effect.attempts != attempts:
            return Outcome(0)
        effects.resolve(connection, effect_id, decision, started=True)
        return Outcome(1, detail=kind)

    return _inbox(sources, inbox).tables.write(unless_called_again)


ACTIONS: Final = {
    "ack": Action("now", ("cause",), _finding, _ack),
    "settle": Action("now", ("cause",), _to_settle, _settle),
    "requeue": Action("now", ("id",), _orphans, _requeue),
    "replay": Action("dead", ("type", "to", "why", "id"), _dead, _replay),
    "discard": Action("dead", ("type", "to", "why", "id"), _dead, _bury, typed=True),
    "redeliver": Action("dead", ("consumer", "source", "why"), _given_up, _redeliver),
    "release": Action("waiting", ("key", "to"), _hold, _release),
    "skip": Action("waiting", ("key", "to"), _hold, _skip, typed=True),
    "resolve": Action("consumers", ("effect",), _effect, _resolve),
}
