"""Which embedded relays are active."""

import pytest

from pillarbox.core.relay.sql.election import Candidate, elect

STANDBYS = [Candidate(name, "standby", wants_partitions=False) for name in "xyz"]
FAILING = Candidate("a", "embedded", state="broker-outage")


@pytest.mark.parametrize(
    ("older_relays", "elected"),
    [
        ([], "x"),
        ([Candidate("a", "embedded"), Candidate("b", "embedded")], "a"),
        ([Candidate("a", "embedded"), Candidate("s", "standalone")], ""),
        ([Candidate("s", "standalone", state="broker-outage")], "x"),
        ([Candidate("s", "standalone", wants_partitions=False)], "x"),
        ([Candidate("s", "standalone", state="refused")], "x"),
        ([Candidate("w", "standby"), Candidate("a", "embedded")], "a"),
        ([FAILING], "ax"),
        ([FAILING, Candidate("v", "standby"), Candidate("w", "standby", host="other")], "aw"),
        ([FAILING, Candidate("b", "embedded", state="broker-outage", has_published=True)], "ab"),
        ([FAILING, Candidate("b", "embedded", state="working")], "ab"),
        ([FAILING, Candidate("b", "embedded", state="working", has_published=True)], "b"),
        ([Candidate(name, "embedded", wants_partitions=False) for name in "abc"], "cx"),
    ],
)
def test_only_the_relays_that_are_needed_are_elected(older_relays: list[Candidate], elected: str) -> None:
    assert elect([*older_relays, *STANDBYS]) == set(elected)
