"""`diagnose` turns facts into findings."""

import re
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from importlib.resources import files
from typing import get_args

import pytest

from pillarbox.core.relay.store import OutageCause
from pillarbox.db.sql.audit_log import Response
from pillarbox.db.sql.backlog import MinuteStats
from pillarbox.errors import DatabaseBusyError
from pillarbox.ops.dashboard.overview import find_blocker
from pillarbox.ops.sql.snapshot import Backlog, BlockingSession, Facts, HoldFacts, PartitionFacts, RelayFacts
from pillarbox.ops.status.causes import CAUSES, Repair
from pillarbox.ops.status.diagnose import diagnose
from pillarbox.support.text.masking import printable

NOW = datetime(2026, 1, 1, tzinfo=UTC)


def ago(seconds: float) -> datetime:
    return NOW - timedelta(seconds=seconds)


def relay(
    name: str = "a", last_seen: float = 1, state: str = "working", reason: str = "", cause: str | None = None
) -> RelayFacts:
    return RelayFacts(
        name, "host", "1", ago(900), ago(last_seen - 60), state, ago(900), reason, [0], ago(last_seen), cause
    )


def facts(*relays: RelayFacts, oldest_age: float | None = 30, crashes: int = 0, **more: object) -> Facts:
    partition = PartitionFacts(0, "a", ago(-30), crashes, 9, 5, None if oldest_age is None else ago(oldest_age), True)
    backlog = Backlog({"READY": 0 if oldest_age is None else 3}, oldest_age, len(relays), 0)
    return Facts(NOW, backlog=backlog, relays=relays, partitions=[partition], **more)


def refusing(reason: str, name: str = "orders", cause: str = "destination-rejects") -> Facts:
    return facts(relay(), oldest_age=None, holds=[HoldFacts("outage", name, 1, ago(9), reason, None, cause)])


MISLEADING = "[PB-008] [PB-101] authorization failed: no topic, no leader"
SENT = [MinuteStats(ago(60), "orders", 0, 0, 6000, 0)]
CASES = {
    "idle relay between renewals": (facts(relay(last_seen=19), oldest_age=None), []),
    "idle relay with a very recent event": (facts(relay(last_seen=19), oldest_age=1), []),
    "no relay and an empty outbox": (facts(oldest_age=None), ["warning no-relay"]),
    "the only relay is unresponsive": (facts(relay(last_seen=19)), ["critical no-relay"]),
    "one of two relays is unresponsive": (facts(relay(last_seen=19), relay("b")), ["critical relay-stalled"]),
    "relay reported an outage": (facts(relay("a", 19, "broker-outage", "down")), ["critical broker-unavailable"]),
    "wrong broker password": (
        facts(relay("a", 1, "broker-outage", "no", "access-denied")),
        ["critical access-denied"],
    ),
    "access denied and lease expired": (
        facts(relay("a", 99, "refused", "no", "access-denied")),
        ["critical access-denied", "critical no-relay"],
    ),
    "access denied but relay replaced": (
        facts(relay("b"), relay("a", 99, "refused", "no", "access-denied"), oldest_age=None),
        [],
    ),
    "a lock explains a stall": (
        facts(relay("a", 19, "stalled"), locks=[BlockingSession(7, "ada", 30, "LOCK", "KILL 7;")]),
        ["critical lock"],
    ),
    "one crash is not a loop": (facts(relay(), oldest_age=1, crashes=1), []),
    "second crash is detected before the next takeover": (
        facts(relay(last_seen=9), crashes=1),
        ["critical crash-loop", "critical no-relay"],
    ),
    "two crashes are a loop": (facts(relay(), crashes=2), ["critical crash-loop"]),
    "catching up": (facts(relay(), stats=SENT, write_rate=50), ["notice backlog"]),
    "falling behind": (facts(relay(), stats=SENT, write_rate=150), ["warning backlog"]),
    "unreadable relay table does not mean no relay": (
        facts(oldest_age=None, read_errors={"relays": DatabaseBusyError("slow")}),
        ["critical partial-view"],
    ),
    "missing topic": (refusing("no", cause="destination-missing"), ["critical destination-missing"]),
    "too few replicas": (refusing("no", cause="too-few-replicas"), ["critical too-few-replicas"]),
    "a destination's error text selects no cause": (refusing(MISLEADING), ["critical destination-rejects"]),
    "a relay's error text selects no cause": (
        facts(relay("a", 1, "broker-outage", MISLEADING)),
        ["critical broker-unavailable"],
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_the_cause_is_named_and_not_its_consequences(case: str) -> None:
    case_facts, expected = CASES[case]
    assert [f"{finding.severity} {finding.cause}" for finding in diagnose(case_facts)] == expected


def test_newly_started_relay_is_not_judged_by_the_previous_minute() -> None:
    (finding,) = diagnose(facts(relay()._replace(state_since=ago(3)), stats=SENT, write_rate=150))
    assert finding.severity == "notice"
    assert "and 100 published" in finding.evidence[0]


@pytest.mark.parametrize(("age", "shown"), [(10, True), (40, False)])
def test_acknowledgement_from_before_a_finding_began_does_not_apply_to_it(age: int, shown: bool) -> None:
    (finding,) = diagnose(replace(facts(), responses=[Response("ack", ago(age), "ada", "on it", "no-relay")]))
    assert (finding.ack is not None) == shown


def test_hostile_name_is_escaped_for_the_shell_and_the_terminal() -> None:
    (finding,) = diagnose(refusing("no", "$(reboot)\x1b[2J"))
    quoted = r'''"$(printf '\044\050reboot\051\033\1332J')"'''
    assert printable(finding.commands[0]) == f"pillarbox failures list --destination {quoted}"


@pytest.mark.parametrize(("write_rate", "severity"), [(10, "notice"), (500, "warning")])
def test_an_embedded_relay_that_is_behind_asks_for_a_separate_one(write_rate: float, severity: str) -> None:
    relays = relay()._replace(role="embedded"), relay("b")._replace(role="standby")
    (finding,) = diagnose(facts(*relays, stats=SENT, write_rate=write_rate))
    assert (finding.severity, finding.commands) == (severity, ["pillarbox relay"])
    assert "start a separate relay" in finding.advice


def test_outage_with_a_cause_from_a_newer_release_is_reported_as_a_rejection() -> None:
    (finding,) = diagnose(refusing("over quota", cause="quota-exceeded"))
    assert (finding.cause, finding.evidence) == ("destination-rejects", ["over quota"])


def test_wrong_broker_stops_the_destinations_unless_another_relay_publishes() -> None:
    wrong = relay("a", state="wrong-broker", reason="another broker")

    (alone,) = diagnose(facts(wrong, oldest_age=None))
    assert find_blocker([alone], "orders") is alone

    (beside_another,) = diagnose(facts(wrong, relay("b"), oldest_age=None))
    assert find_blocker([beside_another], "orders") is None


def test_each_cause_that_a_rule_names_is_described() -> None:
    rules = "".join(path.read_text() for path in files("pillarbox.ops.status.diagnose").iterdir() if path.is_file())
    assert set(re.findall(r'\bcause ?= ?"([\w-]+)"', rules)) <= set(CAUSES)
    assert set(get_args(OutageCause)) - {"unroutable"} <= set(CAUSES)  # That is reported as a missing destination.


def test_the_dashboard_has_a_button_or_none_for_each_repair() -> None:
    template = (files("pillarbox.ops.dashboard") / "templates" / "now.html").read_text(encoding="utf-8")
    assert [repair for repair in get_args(Repair) if f'"{repair}": ' not in template] == []


@pytest.mark.parametrize(("mode", "subjects"), [("polling", ["grown", "grown too"]), ("debezium", [])])
def test_unused_partitions_are_reported_for_each_topic_that_a_relay_still_uses(mode: str, subjects: list[str]) -> None:
    counts = {"full": (4, 4), "grown": (4, 5), "abandoned": (2, 6), "grown too": (2, 6)}
    destinations = dict.fromkeys(counts.keys() - {"abandoned"}, NOW)
    findings = diagnose(facts(relay(), mode=mode, partition_counts=counts, destinations=destinations))
    assert [finding.subject for finding in findings if finding.cause == "unused-partitions"] == subjects


def test_the_commands_for_a_copied_inbox_name_its_database() -> None:
    copies = {"outbox": "a copy", "inbox": "a copy"}
    findings = diagnose(facts(relay(), database="outbox", copies=copies, urls={"inbox": "mysql://inbox"}))
    commands = {finding.subject: finding.commands for finding in findings if finding.cause == "copied-database"}

    assert [command.endswith("--database mysql://inbox") for command in commands["inbox"]] == [True, True]
    assert not any("--database" in command for command in commands["outbox"])
