"""A model check of the design of parking, which explores every interleaving and shows why each lock is needed.

It does not run the inbox's code. If you change the transactions in ``core/inbox/``, change the model too.

The model has one key, two processes and an operator. It includes shared events, failures, dead letters, crashes,
redeliveries, rebalances after which the old owner continues, and expired leases. The check proves that no event is lost
or stranded, that handlers start in order, that a transaction takes effect once, that a handler without a transaction is
repeated only after a crash or a lost lease, and that every state can reach the end.
"""

from functools import partial

import pytest

from tests.design.models.explore import SearchResult, explore
from tests.design.models.parking.programs import Algorithm
from tests.design.models.parking.steps import State, check_invariants, initial_state, is_good_end, list_steps


def check_model(start: State, rules: Algorithm) -> SearchResult:
    result = explore(start, partial(list_steps, rules), check_invariants, is_good_end)
    print(f"{result.states:,} states, {result.steps:,} steps, {result.ends} ends")
    return result


SCENARIOS = {
    "a failure": initial_state(3, failures=1),
    "a dead letter and an operator": initial_state(2, dead_letters=1, discards=1),
    "shared events and a failure": initial_state(3, shares=2, failures=1),
    "a shared event and a crash": initial_state(2, shares=1, crashes=1),
    "a shared event and a rebalance": initial_state(2, shares=1, rebalances=1),
    "a shared event and an expired lease": initial_state(2, shares=1, expiries=1),
    "a crash": initial_state(1, failures=1, crashes=1),
    "a rebalance": initial_state(1, failures=1, rebalances=1),
    "an expired lease": initial_state(1, failures=1, expiries=1, renewals=1),
    "a crash behind a failure": initial_state(3, failures=1, crashes=1),
    "a rebalance behind a failure": initial_state(2, failures=1, rebalances=1),
    "an expired lease behind two failures": initial_state(2, failures=1, dead_letters=1, expiries=1),
    "an operator and an expired lease": initial_state(2, dead_letters=1, discards=1, expiries=1),
    "an operator and a crash": initial_state(2, dead_letters=1, discards=1, crashes=1),
    "a rebalance, a crash and an expired lease": initial_state(1, failures=1, rebalances=1, crashes=1, expiries=1),
}


@pytest.mark.parametrize("atomic", [True, False], ids=["in a transaction", "without a transaction"])
@pytest.mark.parametrize("scenario", SCENARIOS)
@pytest.mark.timeout(900)
def test_no_interleaving_violates_an_invariant(scenario: str, atomic: bool) -> None:
    result = check_model(SCENARIOS[scenario], Algorithm(atomic))
    assert not result.violation, result.path
    assert result.ends


STRANDED, TWO_LEASES = "a parked event has no hold", "two processes have a valid lease"
VIOLATIONS = {
    "check_for_hold": (initial_state(2, failures=1), "a handler started before the earlier events were recorded"),
    "lock_in_park": (initial_state(2, failures=1), STRANDED),
    "lock_in_claim": (initial_state(1, failures=1), TWO_LEASES),
    "lock_in_renew": (initial_state(1, failures=1, expiries=1, renewals=1), TWO_LEASES),
    "lock_in_release": (initial_state(2, failures=1), STRANDED),
    "lock_in_operator_action": (initial_state(2, dead_letters=1, discards=1), STRANDED),
    "token_check": (initial_state(1, failures=2, expiries=1), TWO_LEASES),
    "separate_statement_in_release": (initial_state(2, failures=1), STRANDED),
    "inbox_check_in_park": (initial_state(1, rebalances=1), "a handler was repeated without a crash or a lost lease"),
    "inbox_record_for_claimed_events": (
        initial_state(1, failures=1, expiries=1),
        "a handler's writes were committed twice",
    ),
}


@pytest.mark.parametrize("rule", Algorithm._fields[1:])
def test_each_rule_is_needed(rule: str) -> None:
    start, violation = VIOLATIONS[rule]
    rules = Algorithm(atomic=rule != "inbox_check_in_park")._replace(**{rule: False})
    assert check_model(start, rules).violation == violation
