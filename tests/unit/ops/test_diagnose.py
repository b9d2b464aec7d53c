"""From facts to findings."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest

from pillarbox.db.backlog import MinuteStats
from pillarbox.db.incidents import Incident
from pillarbox.masking import printable
from pillarbox.ops.diagnose import diagnose
from pillarbox.ops.facts import Backlog, BlockingSession, Facts, HoldFacts, PartitionFacts, RelayFacts

NOW = datetime(2026, 1, 1, tzinfo=UTC)


def ago(seconds: float) -> datetime:
    return NOW - timedelta(seconds=seconds)


def relay(name: str = "a", heard: float = 1, state: str = "working", reason: str = "") -> RelayFacts:
    return RelayFacts(name, "host", "1", ago(900), ago(heard - 60), state, ago(900), reason, [0], ago(heard))


def facts(*relays: RelayFacts, waits: float | None = 30, crashes: int = 0, **more: object) -> Facts:
    partition = PartitionFacts(0, "a", ago(-30), crashes, 9, 5, None if waits is None else ago(waits), True)
    backlog = Backlog({"READY": 0 if waits is None else 3}, {}, waits, len(relays), 0)
    return Facts(NOW, backlog=backlog, relays=relays, partitions=[partition], **more)


def refusing(reason: str, name: str = "orders") -> Facts:
    return facts(relay(), waits=None, holds=[HoldFacts("outage", name, 1, ago(9), reason, None)])


SENT = [MinuteStats(ago(60), "orders", 0, 0, 6000, 0)]
CASES = {
    "an idle relay is silent between renewals": (facts(relay(heard=19), waits=None), []),
    "and has a moment for a new event": (facts(relay(heard=19), waits=1), []),
    "nobody, and nothing waits": (facts(waits=None), ["warning no-relay"]),
    "the only one is silent": (facts(relay(heard=19)), ["critical no-relay"]),
    "one of two is silent": (facts(relay(heard=19), relay("b")), ["critical relay-stalled"]),
    "who has said why is not missed": (facts(relay("a", 19, "broker-outage", "down")), ["critical broker-unavailable"]),
    "a password of the broker": (
        facts(relay("a", 1, "broker-outage", "Kafka refused the user name")),
        ["critical access-denied"],
    ),
    "locked out, beyond its lease": (
        facts(relay("a", 99, "refused", "[PB-008] denied")),
        ["critical access-denied", "critical no-relay"],
    ),
    "locked out, and replaced": (facts(relay("b"), relay("a", 99, "refused", "[PB-008] denied"), waits=None), []),
    "a lock explains a stall": (
        facts(relay("a", 19, "stalled"), locks=[BlockingSession(7, "ada", 30, "LOCK", "KILL 7;")]),
        ["critical lock"],
    ),
    "one crash is an accident": (facts(relay(), waits=1, crashes=1), []),
    "the second shows before the next takeover": (
        facts(relay(heard=9), crashes=1),
        ["critical crash-loop", "critical no-relay"],
    ),
    "two are a loop": (facts(relay(), crashes=2), ["critical crash-loop"]),
    "catching up": (facts(relay(), stats=SENT, write_rate=50), ["notice backlog"]),
    "falling behind": (facts(relay(), stats=SENT, write_rate=150), ["warning backlog"]),
    "relays that were not read are not missed": (
        facts(waits=None, read_errors={"relays": "slow"}),
        ["warning partial-view"],
    ),
    "a topic": (refusing("destination-outage: no topic 'orders'"), ["critical destination-missing"]),
    "replicas": (refusing("Broker: Not enough in-sync replicas"), ["critical too-few-replicas"]),
    "a name is no reason": (refusing("'leaders' is full", "leaders"), ["critical destination-rejects"]),
}


@pytest.mark.parametrize("case", CASES)
def test_the_cause_is_named_and_not_its_consequences(case: str) -> None:
    known, expected = CASES[case]
    assert [f"{one.severity} {one.cause}" for one in diagnose(known)] == expected


def test_a_relay_that_has_just_begun_is_neither_credited_nor_blamed_for_the_minute_before() -> None:
    (finding,) = diagnose(facts(relay()._replace(state_since=ago(3)), stats=SENT, write_rate=150))
    assert finding.severity == "notice"
    assert "and 100 published" in finding.evidence[0]


@pytest.mark.parametrize(("age", "shown"), [(10, True), (40, False)])
def test_an_acknowledgement_from_before_a_finding_began_is_not_its_own(age: int, shown: bool) -> None:
    (finding,) = diagnose(
        replace(facts(), incidents=[Incident("1", "ack", ago(age), "ada", "no-relay", "on it", 0, 0)])
    )
    assert (finding.ack is not None) == shown


def test_a_hostile_name_steers_neither_shell_nor_terminal() -> None:
    (finding,) = diagnose(refusing("no", "$(reboot)\x1b[2J"))
    assert printable(finding.commands[0]) == "pillarbox holds list --destination '$(reboot)\\x1b[2J'"
