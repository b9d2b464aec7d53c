"""The advice about a consumer's parked events follows from what is parked, and from what is true now."""

from datetime import UTC, datetime
from typing import Any

import pytest

from pillarbox.core.inbox.sql.heartbeats import Heartbeat, Report
from pillarbox.ops.sql.consumer_health import ParkedFacts, ParkedGroup, combine
from pillarbox.ops.sql.findings import Finding
from pillarbox.ops.sql.snapshot import Facts
from pillarbox.ops.status.diagnose.parked import check_parked_events

ONE_DEAD = ParkedGroup("orders", "DEAD", "dead", events=1, keys=1, size=0, age=60.0)


def diagnose(*groups: ParkedGroup, handles: tuple[str, ...] = (), **parked: Any) -> dict[str, Finding]:
    report = Report(broker="kafka", sources=["orders"], event_types=handles, max_parked=200, max_parked_bytes=10**9)
    consumers = combine([Heartbeat("stock", "host", 1.0, report, "shop")], [], set())
    facts = Facts(datetime.now(UTC), consumers=consumers, parked=[ParkedFacts("stock", "shop", groups, **parked)])
    return {finding.cause: finding for finding in check_parked_events(facts)}


def test_events_that_have_not_failed_are_not_to_be_discarded_at_the_limit() -> None:
    pending = ParkedGroup("orders", "HELD", "due", events=600, keys=9, size=0, age=60.0, is_pending=True)

    finding = diagnose(pending, ONE_DEAD)["consumer-parked-limit"]

    assert (finding.severity, finding.commands) == ("warning", [])
    assert "discard nothing" in finding.advice


@pytest.mark.parametrize(
    ("state", "error", "advice"),
    [
        ("HELD", "ConnectionError", "--key KEY --with-held"),
        ("DEAD", "ConnectionError", "Fix the handler"),
        ("DEAD", "MalformedMessageError: [PB-016] invalid JSON", "let its producer send it again"),
    ],
)
def test_the_advice_at_the_limit_fits_the_failures(state: str, error: str, advice: str) -> None:
    many = ParkedGroup("orders", state, "dead", events=300, keys=1, size=0, age=60.0)

    finding = diagnose(ONE_DEAD, many, errors={"DEAD": error})["consumer-parked-limit"]

    assert (finding.severity, advice in finding.advice) == ("critical", True)


@pytest.mark.parametrize("is_deployed", [False, True])
def test_a_handler_is_called_missing_only_until_it_is_deployed(is_deployed: bool) -> None:
    stored = {"errors": {"DEAD": "it has no handler"}, "causes": {"DEAD": "no-handler"}, "unknown_types": ["paid"]}

    finding = diagnose(ONE_DEAD, handles=("paid",) if is_deployed else (), **stored)["consumer-dead-letters"]

    assert ["has no handler" in text for text in (finding.advice, *finding.evidence)] == [not is_deployed] * 2


def test_the_error_of_a_resolved_effect_is_not_quoted() -> None:
    findings = diagnose(ONE_DEAD, errors={"DEAD": "the outcome is unknown"}, causes={"DEAD": "effect-in-doubt"})

    assert "unknown" not in findings["consumer-dead-letters"].evidence[0]
