"""Sample lab results: every kind of cell, including unexpected results, hostile text and unreadable servers."""

from __future__ import annotations

from msgspec.structs import replace

from pillarbox_lab.model import (
    Actor,
    CellKey,
    CellResult,
    EventId,
    Exit,
    Facts,
    Fail,
    FaultResult,
    Impossible,
    Kill,
    NotRun,
    NotVisible,
    Planned,
    Record,
    Row,
    Run,
    RunFacts,
    TimelineEntry,
    Verdict,
)

START = 1_796_126_400.0  # 2026-12-01 12:00 UTC
HOSTILE_EVENT_ID = EventId("</td><script>alert(1)</script>&\u202e\x07\ud800")


def make_event_id(number: int) -> EventId:
    return EventId(f"01935f2e-7c1a-7000-8000-{number:012x}")


def make_row(table: str, event_id: EventId, at: float, **columns: str | None) -> Row:
    return Row(table, {"event_id": event_id, **columns}, at)


def make_record(event_id: EventId, offset: int, at: float) -> Record:
    headers = {"event-id": event_id, "event-type": "alarm.raised", "content-type": "application/json"}
    return Record(event_id, f"pillarbox_lab_7c1a_w1[{offset % 3}]@{offset}", headers, at)


SETTINGS = {
    "fault point": "s1.acknowledged",
    "isolation level": "READ COMMITTED",
    "database autocommit": False,
    "acks": "all",
    "enable.idempotence": True,
    "retries": 2147483647,
    "kafka transactions": False,
    "enable.auto.commit": False,
    "synchronous_commit": "on",
    "linger": NotVisible("the client does not expose it"),
}
BEFORE = {
    "topic pillarbox_lab_7c1a_w1": {
        "replication.factor": 3,
        "min.insync.replicas": 2,
        "ISR": {"0": [1, 2, 3], "1": [2, 3, 1], "2": [3, 1, 2]},
    },
    "group notification": {"committed": {"0": "-", "1": "-", "2": "-"}},
}
AFTER = {
    "topic pillarbox_lab_7c1a_w1": {
        "replication.factor": 3,
        "min.insync.replicas": 2,
        "ISR": {"0": [1, 2, 3], "1": [2, 3], "2": [3, 1, 2]},
    },
    "group notification": {"committed": {"0": 7, "1": 6, "2": 7}, "end": {"0": 7, "1": 6, "2": 7}},
}


def ghost_cell() -> CellResult:
    """Return cell W1-S1 with 20 ghost messages."""
    ids = [make_event_id(n) for n in range(20)]
    facts = tuple(
        Facts(
            event_id,
            None,
            (make_record(event_id, n, START + n),),
            effects={
                "notification": (
                    make_row("lab_notification", event_id, START + n + 0.1, id=str(n), consumer="notification"),
                )
            },
        )
        for n, event_id in enumerate(ids)
    )
    sentence = "The broker has a message about an alarm that was never committed."
    verdicts = tuple(
        Verdict(event_id, False, True, frozenset({FaultResult.GHOST}), {"notification": 1}, sentence)
        for event_id in ids
    )
    timeline = tuple(
        entry
        for n, event_id in enumerate(ids)
        for entry in (
            TimelineEntry(START + n, Actor.APPLICATION, "row inserted; transaction still open", event_id),
            TimelineEntry(START + n + 0.0031, Actor.BROKER, "record stored", event_id, "broker"),
            TimelineEntry(START + n + 0.0042, Actor.APPLICATION, "broker confirmed; transaction still open", event_id),
            TimelineEntry(
                START + n + 0.0045, Actor.APPLICATION, "RuntimeError raised at s1.acknowledged", event_id, kind="fault"
            ),
            TimelineEntry(START + n + 0.0052, Actor.APPLICATION, "request failed", event_id, kind="end"),
            TimelineEntry(START + n + 0.0210, Actor.CONSUMER, "message received", event_id),
            TimelineEntry(START + n + 0.0290, Actor.DATABASE, "row of lab_notification", event_id, "database"),
            TimelineEntry(START + n + 0.0312, Actor.CONSUMER, "message acknowledged", event_id),
        )
    )
    why = "The row is rolled back, but the broker keeps the message."
    return CellResult(
        CellKey("W1", "S1"),
        Planned(Fail("s1.acknowledged"), frozenset({FaultResult.GHOST}), why),
        facts,
        verdicts,
        timeline,
        (Exit("application", 4711, "status 0", START + 21), Exit("consumer", 4712, "signal 15", START + 22)),
        SETTINGS,
        BEFORE,
        AFTER,
        "pillarbox lab run --window W1 --strategy S1 --rounds 20 --seed 7 --database postgresql+psycopg://lab:***@db/lab",
        4.2,
    )


def outbox_cell(window: str = "W3r", strategy: str = "S5-row", *, duplicates: int = 20) -> CellResult:
    """Return an outbox cell in which events are published twice but applied once. The lease causes a long gap."""
    ids = [make_event_id(100 + n) for n in range(20)]

    def facts(n: int, event_id: EventId) -> Facts:
        at = START + 60 + n
        copies = 2 if n < duplicates else 1
        return Facts(
            event_id,
            make_row("lab_alarm", event_id, at, device=f"D-{n:03}"),
            tuple(make_record(event_id, n * 2 + c, at + 0.02 + 7 * c) for c in range(copies)),
            make_row(
                "pillarbox_event", event_id, at, id=str(n), state="SENT", type="alarm.raised", claims="2", attempts="0"
            ),
            (make_row("pillarbox_receipt", event_id, at + 7.4, relay="relay-2", place=f"[{n % 3}]@{n * 2 + 1}"),),
            {"notification": (make_row("pillarbox_inbox_event", event_id, at + 0.2, consumer="notification"),)},
            {"notification": (make_row("lab_notification", event_id, at + 0.2, id=str(n), consumer="notification"),)},
        )

    def verdict(n: int, event_id: EventId) -> Verdict:
        outcomes = frozenset({FaultResult.DUPLICATE} if n < duplicates else {FaultResult.NOTHING})
        return Verdict(event_id, True, True, outcomes, {"notification": 1}, "Published twice, applied once.")

    first = ids[0]
    at = START + 60
    timeline = (
        TimelineEntry(at, Actor.APPLICATION, "alarm and event written; transaction still open", first),
        TimelineEntry(at + 0.0012, Actor.DATABASE, "row of lab_alarm, row of pillarbox_event", first, "database"),
        TimelineEntry(at + 0.0023, Actor.APPLICATION, "alarm and event committed", first),
        TimelineEntry(at + 0.0150, Actor.RELAY, "batch read; nothing sent yet", first),
        TimelineEntry(at + 0.0200, Actor.BROKER, "record [0]@0 stored", first, "broker"),
        TimelineEntry(at + 0.0240, Actor.RELAY, "broker responded; batch not settled yet", first),
        TimelineEntry(at + 0.0242, Actor.RELAY, "SIGKILL at relay.after-confirm", first, kind="fault"),
        TimelineEntry(at + 0.0250, Actor.RELAY, "ended by signal 9", None, kind="end"),
        TimelineEntry(at + 0.0310, Actor.CONSUMER, "message received", first),
        TimelineEntry(at + 0.0420, Actor.DATABASE, "inbox record and effect", first, "database"),
        TimelineEntry(at + 0.0440, Actor.CONSUMER, "message acknowledged", first),
        TimelineEntry(at + 0.9, Actor.RELAY, "started again", None),
        TimelineEntry(at + 7.0150, Actor.RELAY, "batch read; nothing sent yet", first),
        TimelineEntry(at + 7.0200, Actor.BROKER, "record [0]@1 stored", first, "broker"),
        TimelineEntry(at + 7.0240, Actor.RELAY, "broker responded; batch not settled yet", first),
        TimelineEntry(at + 7.0300, Actor.RELAY, "batch settled and committed", first),
        TimelineEntry(
            at + 7.0420,
            Actor.CONSUMER,
            "duplicate skipped and acknowledged",
            first,
        ),
    )
    why = "The next relay publishes the event again, and the inbox filters out the duplicate."
    return CellResult(
        CellKey(window, strategy),
        Planned(Kill("relay.after-confirm"), frozenset({FaultResult.DUPLICATE}), why),
        tuple(facts(n, event_id) for n, event_id in enumerate(ids)),
        tuple(verdict(n, event_id) for n, event_id in enumerate(ids)),
        timeline,
        tuple(Exit("relay", 4800 + n, "signal 9", at + n) for n in range(20)),
        SETTINGS | {"fault point": "relay.after-confirm", "lease (s)": 7.0},
        BEFORE,
        AFTER,
        f"pillarbox lab run --window {window} --strategy {strategy} --rounds 20 --seed 7",
        31.7,
    )


def loss_cell(window: str = "W2", strategy: str = "S2", *, hostile: bool = False) -> CellResult:
    """Return a cell with 20 lost events. With `hostile`, an ID and several texts contain markup."""
    ids = [HOSTILE_EVENT_ID if hostile and n == 0 else make_event_id(200 + n) for n in range(20)]
    text = "<img src=x onerror=alert(1)> https://evil.example/?a=1&b=2 ``` | \x1b[31m" + "x" * 5000
    facts = tuple(
        Facts(
            event_id,
            make_row("lab_alarm", event_id, START + n, device=text if hostile else f"D-{n}"),
            (),
            NotVisible("no outbox here"),
        )
        for n, event_id in enumerate(ids)
    )
    timeline = (
        TimelineEntry(START, Actor.APPLICATION, "row inserted; transaction still open", ids[0]),
        TimelineEntry(START + 0.002, Actor.DATABASE, "row of lab_alarm", ids[0], "database"),
        TimelineEntry(START + 0.0023, Actor.APPLICATION, "COMMIT returned; nothing sent yet", ids[0]),
        TimelineEntry(
            START + 0.0024, Actor.APPLICATION, text if hostile else "SIGKILL at s2.committed", ids[0], kind="fault"
        ),
        TimelineEntry(START + 0.0031, Actor.APPLICATION, "ended by signal 9", ids[0], kind="end"),
    )
    why = "The row is committed, but the message existed only in the killed process's memory."
    return CellResult(
        CellKey(window, strategy),
        Planned(Kill("s2.committed"), frozenset({FaultResult.LOSS}), text if hostile else why),
        facts,
        tuple(
            Verdict(event_id, True, False, frozenset({FaultResult.LOSS}), {"notification": 0}, "Lost.")
            for event_id in ids
        ),
        timeline,
        tuple(Exit("application", 5000 + n, "signal 9", START + n) for n in range(20)),
        {text[:80]: text} if hostile else SETTINGS,
        command=text if hostile else f"pillarbox lab run --window {window} --strategy {strategy} --rounds 20 --seed 7",
        seconds=3.3,
    )


def clean_cell(window: str, strategy: str, why: str) -> CellResult:
    """Return a cell without any anomaly."""
    base = outbox_cell(window, strategy, duplicates=0)
    return replace(base, plan=Planned(Kill("s5.added"), frozenset({FaultResult.NOTHING}), why))


def applied_twice_cell(strategy: str = "C1") -> CellResult:
    """Return a cell in which a check-then-insert race applies most events twice."""
    base = outbox_cell("W4r", strategy)
    verdicts = tuple(
        replace(
            verdict,
            outcomes=frozenset(
                {FaultResult.APPLIED_TWICE, FaultResult.DUPLICATE} if n < 17 else {FaultResult.DUPLICATE}
            ),
            applied={"notification": 2 if n < 17 else 1},
        )
        for n, verdict in enumerate(base.verdicts)
    )
    plan = Planned(
        Kill("c1.looked"),
        frozenset({FaultResult.APPLIED_TWICE}),
        "Both consumers check before either has written.",
        frozenset({FaultResult.DUPLICATE}),
    )
    return replace(base, plan=plan, verdicts=verdicts)


def unreadable_broker_cell() -> CellResult:
    """Return a cell whose broker could not be read."""
    base = loss_cell("W3", "S3")
    facts = tuple(replace(facts, records=NotVisible("the queue has already been consumed")) for facts in base.facts)
    verdicts = tuple(
        replace(verdict, broker=None, outcomes=frozenset({FaultResult.DUPLICATE})) for verdict in base.verdicts
    )
    plan = Planned(
        Fail("sender.acknowledged"),
        frozenset({FaultResult.DUPLICATE}),
        "The sender treats the lost response as a failure and sends the message again.",
    )
    return replace(base, facts=facts, verdicts=verdicts, plan=plan)


def unexpected_loss_cell() -> CellResult:
    """Return a cell that expects no anomaly but has lost one event."""
    base = clean_cell("W2", "S5-row", "The event is committed together with the alarm.")
    lost = replace(
        base.verdicts[3],
        broker=False,
        outcomes=frozenset({FaultResult.LOSS}),
        applied={"notification": 0},
        sentence="The outbox row is gone, and no message is there.",
    )
    return replace(base, verdicts=(*base.verdicts[:3], lost, *base.verdicts[4:]))


RUN_FACTS = RunFacts(
    START,
    7,
    20,
    {"Pillarbox": "0.1.0", "Python": "3.11.2", "PostgreSQL": "15.20", "Kafka": "4.4.0", "confluent-kafka": "2.14.0"},
    {
        "database": {
            "database": "postgres",
            "server_version": "15.20",
            "isolation": "READ COMMITTED",
            "synchronous_commit": "on",
        },
        "broker": {"broker": "kafka", "nodes": ["1", "2", "3"], "rack": NotVisible("not configured")},
    },
    {"postgres": 0.0004, "kafka": -0.0031, "rabbitmq": NotVisible("AMQP cannot report the time")},
    "pillarbox lab run --rounds 20 --seed 7 --database postgresql+psycopg://lab:***@db/lab --broker kafka://k1:9092",
)

NO_RELAY = Impossible("This strategy has no relay.")
SENDS_AFTER_COMMIT = Impossible("This strategy sends only after COMMIT has returned.")


def sample_run(*, with_problems: bool = True) -> Run:
    """Return a run with sending and consuming cells. `with_problems` adds an unexpected result and an error."""
    cdc = "The transaction log contains every committed event."
    cells = (
        ghost_cell(),
        CellResult(CellKey("W1", "S2"), SENDS_AFTER_COMMIT),
        CellResult(CellKey("W1", "S3"), SENDS_AFTER_COMMIT),
        clean_cell("W1", "S5-row", "A relay sees the event only after the commit."),
        clean_cell(
            "W1",
            "S5-partition",
            "A relay sees the event only after the commit.",
        ),
        CellResult(
            CellKey("W2", "S1"),
            Impossible("This strategy sends before COMMIT."),
        ),
        loss_cell("W2", "S2", hostile=with_problems),
        loss_cell("W2", "S3"),
        unexpected_loss_cell()
        if with_problems
        else clean_cell(
            "W2",
            "S5-row",
            "The event is committed together with the alarm.",
        ),
        clean_cell(
            "W2",
            "S5-partition",
            "The event is committed together with the alarm.",
        ),
        CellResult(
            CellKey("W2", "S6"),
            NotRun(frozenset({FaultResult.NOTHING}), cdc, "The database has no transaction log."),
        ),
        unreadable_broker_cell(),
        outbox_cell("W3", "S5-row"),
        CellResult(CellKey("W3r", "S1"), NO_RELAY),
        outbox_cell("W3r", "S5-row"),
        outbox_cell("W3r", "S5-partition"),
        CellResult(
            CellKey("W3r", "S6"),
            NotRun(frozenset({FaultResult.DUPLICATE}), cdc, "The database has no transaction log."),
        ),
        CellResult(
            CellKey("B2", "S4"),
            NotRun(
                frozenset({FaultResult.LOSS}),
                "The commit succeeds but raises an error, so the Kafka transaction is aborted.",
                "SQLite does not use the network.",
            ),
        ),
        applied_twice_cell(),
        replace(applied_twice_cell(), key=CellKey("W4r", "C0")),
        clean_cell("W4r", "C2", "The second inbox record violates the unique key, so its transaction rolls back."),
        replace(
            loss_cell("W4", "CA"),
            verdicts=tuple(
                Verdict(make_event_id(n), True, True, frozenset({FaultResult.NOT_APPLIED}), {"notification": 0})
                for n in range(20)
            ),
            plan=Planned(
                Kill("ca.acknowledged"), frozenset({FaultResult.NOT_APPLIED}), "Acknowledged before it was done."
            ),
        ),
        *(
            (
                CellResult(
                    CellKey("W4", "C1"),
                    Planned(Kill("c1.committed"), frozenset({FaultResult.APPLIED_TWICE}), "Why."),
                    error="BrokerUnavailableError: [PB-005] kafka://k1:9092 is not responding.",
                ),
            )
            if with_problems
            else ()
        ),
    )
    return Run(RUN_FACTS, cells, complete=not with_problems)
