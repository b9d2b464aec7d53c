"""One cell: its sandboxes made, its events sent with their faults, everything brought to rest, the facts judged."""

from __future__ import annotations

import threading
import time
from collections.abc import Mapping
from contextlib import nullcontext
from typing import Any, Final

from msgspec.structs import replace

from pillarbox.cdc.switching import use_log
from pillarbox.db.engines import relay_engine
from pillarbox.errors import LogMisconfiguredError, PillarboxError
from pillarbox_lab.clients import sender_settings
from pillarbox_lab.consumers import WAY
from pillarbox_lab.matrix.application_faults import break_applications
from pillarbox_lab.matrix.connector_faults import break_connector
from pillarbox_lab.matrix.consumer_faults import break_consumers, read_everything
from pillarbox_lab.matrix.effects import effects_of, with_other_effects
from pillarbox_lab.matrix.half_message_faults import break_half_messages
from pillarbox_lab.matrix.relay_faults import break_relays, rest
from pillarbox_lab.matrix.running_cell import Cancelled, RunningCell
from pillarbox_lab.matrix.schedule import LabOptions, schedule
from pillarbox_lab.matrix.timeline import seen_in_servers
from pillarbox_lab.model import (
    CellKey,
    CellResult,
    EventId,
    Facts,
    LoseResponse,
    Model,
    NotRun,
    NotVisible,
    Planned,
    Row,
    Verdict,
)
from pillarbox_lab.plans import discard_response
from pillarbox_lab.processes import Launcher
from pillarbox_lab.sandboxes import BrokerSandbox, broker_sandbox, database_sandbox
from pillarbox_lab.strategies import RUNNABLE
from pillarbox_lab.strategies.outbox import BY_DEBEZIUM, BY_LOG
from pillarbox_lab.verdict import judge
from pillarbox_lab.windows import window

READERS: Final = ("C0", "C2")
"""Who reads everything at the end of a sending cell: the one shows repetitions, the other is how it should be done."""

JUDGED: Final = ("C2",)
"""By whom a sending cell is judged: what repetitions do to a consumer without idempotency is that consumer's fault."""


IN_PROCESS: Final = frozenset({"sender.acknowledged", "sender.committed", "relay.stored"})
"""Points at which an answer that has arrived is thrown away, where it cannot be lost on the way."""


class ServersSeen(Model, frozen=True):
    """What a cell saw of the servers that is the same for all cells."""

    servers: Mapping[str, Any]
    clock_offsets: Mapping[str, float | NotVisible]


def run_cell(
    options: LabOptions,
    key: CellKey,
    plan: Planned,
    launcher: Launcher,
    cancelled: threading.Event,
    command: str,
) -> tuple[CellResult, ServersSeen | None]:
    """Run it; what goes wrong with the lab itself becomes the result's ``trouble``. Raises Cancelled only."""
    began = time.monotonic()
    forwards = key.strategy in WAY and "output" in WAY[key.strategy].effects
    failure: PillarboxError | Cancelled | None = None
    try:
        with (
            database_sandbox(options.database, str(key)) as database,
            broker_sandbox(options.broker_for(key.strategy), str(key)) as broker,
            broker_sandbox(options.broker, str(key)) if forwards else nullcontext() as output,
        ):
            alarms = schedule(options.seed, key, options.rounds)
            plan = _possible_here(plan, broker, options.kafka_via)
            cell = RunningCell(
                key, plan, alarms, options.seed, launcher, database, broker, cancelled, options.kafka_via
            )
            cell.output, cell.debezium = output, options.debezium
            try:
                result, seen = _run(cell)
            except (PillarboxError, Cancelled) as error:  # the sandboxes have no part in it, and go as after success
                failure = error
    except PillarboxError as error:
        failure = error
    if isinstance(failure, Cancelled):
        raise failure
    seconds = time.monotonic() - began
    if isinstance(failure, LogMisconfiguredError):
        reason = f"{failure.message} {failure.how_to_fix}"
        return CellResult(key, NotRun(plan.expected, plan.why, reason), command=command), None
    if failure is not None:
        return CellResult(key, plan, command=command, seconds=seconds, error=failure.message), None
    return replace(result, command=command, seconds=seconds), seen


def _run(cell: RunningCell) -> tuple[CellResult, ServersSeen]:
    key, database, broker = cell.key, cell.database, cell.broker
    consuming = window(key.window).side == "consuming"
    ways = (key.strategy,) if consuming else READERS
    for way in ways:
        broker.source(cell.name_of(way))  # a queue gets only what is sent once it is there
    before = broker.state()
    trouble = None
    try:
        _send_and_consume(cell, consuming=consuming)
    except LogMisconfiguredError:  # the server is not set up for this cell
        raise
    except PillarboxError as error:
        log = cell.log.read_text(errors="replace")[-600:] if cell.log.exists() else ""
        trouble = f"{error.message} {f'Log: {log}' if log else ''}".strip()
    finally:
        cell.end_all()
    facts = with_other_effects(cell, _facts(cell))
    ours, theirs = database.clock_offset(), broker.clock_offset()
    seen = ServersSeen(
        {"database": database.settings(), "broker": broker.settings()}, {database.name: ours, broker.name: theirs}
    )
    committed = {way: broker.consumer_position(cell.name_of(way)) for way in ways}
    output = {} if cell.output is None else _prefixed("output", cell.output.state())
    result = CellResult(
        key,
        cell.plan,
        facts=facts,
        verdicts=() if trouble else tuple(_judge(one, key.strategy if consuming else None) for one in facts),
        timeline=cell.timeline.whole(seen_in_servers(facts, ours, theirs)),
        exits=cell.timeline.exits,
        settings=_settings(cell, seen, consuming=consuming),
        before=before,
        after={**broker.state(), "committed": committed, **output},
        error=trouble,
    )
    return result, seen


def _send_and_consume(cell: RunningCell, *, consuming: bool) -> None:
    strategy = cell.key.strategy
    if consuming:
        break_consumers(cell, strategy)
        return
    if strategy == BY_LOG.id:
        use_log(relay_engine(cell.database.shop_url))
    if strategy == BY_DEBEZIUM.id:
        break_connector(cell)
    elif cell.plan.fault.point.startswith("relay."):
        break_relays(cell, strategy)
    elif RUNNABLE[strategy].needs_relay:
        relay = cell.relay()
        break_applications(cell, strategy)
        rest(cell, relay)
    elif RUNNABLE[strategy].check_back is not None:
        break_half_messages(cell)
    else:
        break_applications(cell, strategy)
    read_everything(cell, READERS)


def _possible_here(plan: Planned, broker: BrokerSandbox, via: str | None) -> Planned:
    """The plan, with the fault that can be brought about on this broker where no proxy can stand in between."""
    fault = plan.fault
    if not isinstance(fault, LoseResponse) or fault.server != "broker" or broker.address is not None:
        return plan
    if via is not None and broker.name == "kafka":
        return plan
    return replace(plan, fault=discard_response(fault))


def _facts(cell: RunningCell) -> tuple[Facts, ...]:
    ids = [EventId(one.alarm.event_id) for one in cell.alarms]
    ways = {name: way for way, name in cell.names.items()}

    def by_way(values: Mapping[str, tuple[Row, ...]]) -> Mapping[str, tuple[Row, ...]]:
        return {ways.get(consumer, consumer): rows for consumer, rows in values.items()}

    return tuple(
        replace(one, inbox_records=by_way(one.inbox_records), effects=by_way(one.effects))
        for one in cell.database.facts(ids, cell.broker.records())
        if one.event_id not in cell.apart
    )


def _judge(facts: Facts, way: str | None) -> Verdict:
    if way is not None:
        return judge(facts, effects_of(way))
    return replace(judge(facts, JUDGED), applied=judge(facts, READERS).applied)


def _settings(cell: RunningCell, seen: ServersSeen, *, consuming: bool) -> Mapping[str, Any]:
    fault = cell.plan.fault
    found: dict[str, Any] = {
        "fault": type(fault).__name__,
        "fault_point": fault.point,
        "struck_events": len(cell.hit),
        "opening_events": len(cell.apart),
        "exits": [f"{one.role}: {one.cause}" for one in cell.timeline.exits],
    }
    if isinstance(fault, LoseResponse):
        found["fault_server"] = fault.server
    if fault.point in IN_PROCESS:
        found["fault_note"] = "no proxy can stand before this broker: its answer is thrown away in the process instead"
    transactional = not consuming and RUNNABLE[cell.key.strategy].transactional
    # What manages the naive programs' transactions: a session on the engine that the database was asked with.
    found["session.kind"] = "sqlalchemy.orm.Session"
    found |= {f"session.{name}": seen.servers["database"][name] for name in ("driver", "isolation_level", "autocommit")}
    found |= cell.connector or _prefixed("sender", sender_settings(cell.broker.url, transactional=transactional))
    if fault.point.startswith("relay."):
        found |= {"relay.lease_seconds": cell.lease, "relay.broker_deadline_seconds": cell.broker_deadline}
    found |= _prefixed("database", seen.servers["database"]) | _prefixed("broker", seen.servers["broker"])
    if consuming:
        found["consumer.auto_commit"] = False
        on_delivery = cell.key.strategy == "CA"
        found["consumer.acknowledgement"] = "on delivery" if on_delivery else "after the database's commit"
        if WAY[cell.key.strategy].needs == "kafka":
            found["consumer.acknowledgement"] = "in Kafka's transaction"
    return found


def _prefixed(prefix: str, values: Mapping[str, Any]) -> dict[str, Any]:
    return {f"{prefix}.{name}": value for name, value in values.items()}
