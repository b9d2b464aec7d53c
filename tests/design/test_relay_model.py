"""A model check of the relay's design, which explores every interleaving and shows why each rule is needed.

It does not run the relay's code. If you change the algorithm in ``core/relay/``, change the model too.

The model has two relays, one partition, two keys and three events. It includes late commits, relays that crash, pause
beyond their lease or have their lease revoked at any step, rejections, lost responses, and an operator. The check
proves that the events of a key first reach the broker in ID order, that no event is lost, and that every state can
reach a valid final state.
"""

import pytest

from tests.design.models.explore import SearchResult, explore
from tests.design.models.relay.rules import Algorithm, InvariantCheck, Rules, is_good_end
from tests.design.models.relay.state import State

MAX_DEATHS = 9


def to_be_written(keys: str, **faults: int) -> State:
    """Return an initial state in which no event has been written yet."""
    return State(todo=keys, keys="", open=0, committed=0, **faults)  # type: ignore[arg-type]


def written(keys: str, then: str = "", **faults: int) -> State:
    """Return an initial state with committed events for ``keys``, and unwritten events for ``then``."""
    mask = (1 << len(keys)) - 1
    return State(todo=then, keys=keys, open=0, committed=mask, ready=mask, **faults)  # type: ignore[arg-type]


def check_model(start: State, algorithm: Algorithm) -> SearchResult:
    check = InvariantCheck(algorithm.poison, MAX_DEATHS, failures=start.failures > 0 and "P" in algorithm.kinds)
    result = explore(start, algorithm.steps, check, is_good_end)
    print(f"{result.states:,} states, {result.steps:,} steps, {result.ends} ends")
    return result


BATCHES_OF_TWO = Algorithm(batch=2)
BATCHES_OF_ONE = Algorithm(batch=1)

SCENARIOS = {
    "late commits": (BATCHES_OF_TWO, to_be_written("AAB")),
    "late commits and rollbacks": (BATCHES_OF_TWO, to_be_written("AAB", rollbacks=2)),
    "late commits and a stall": (BATCHES_OF_TWO, to_be_written("AAB", stalls=1)),
    "late commits and a crash": (BATCHES_OF_TWO, to_be_written("AAB", kills=1)),
    "late commits and a failure": (BATCHES_OF_TWO, to_be_written("AAB", failures=1)),
    "one key only": (BATCHES_OF_TWO, to_be_written("AAA", stalls=1, failures=1)),
    "a stall and a failure": (Algorithm(kinds="RUV"), written("AA", "B", stalls=1, failures=1)),
    "a stall and two failures": (Algorithm(kinds="RV"), written("AAB", stalls=1, failures=2)),
    "two stalls": (Algorithm(kinds="RW"), written("AAB", stalls=2, failures=1)),
    "a stall, small batches, a failure": (Algorithm(batch=1, kinds="RPV"), written("BA", "A", stalls=1, failures=1)),
    "a stall, a crash and a failure": (Algorithm(batch=2, kinds="RV"), written("AAB", stalls=1, kills=1, failures=1)),
    "an operator": (Algorithm(kinds="P"), written("AA", "A", operators=2, failures=2)),
    "an operator, and a stall": (Algorithm(batch=2, kinds="P"), written("AAB", operators=1, failures=1, stalls=1)),
    "a disconnect and a failure": (Algorithm(batch=2, kinds="RU"), written("AAB", disconnects=1, failures=1)),
    "a disconnect and a crash": (BATCHES_OF_TWO, written("AA", "B", disconnects=1, kills=1)),
    "releases": (Algorithm(kinds="RV"), written("AA", "B", releases=2, failures=1)),
}


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_no_interleaving_breaks_order_or_loses_an_event(scenario: str) -> None:
    algorithm, start = SCENARIOS[scenario]
    result = check_model(start, algorithm)
    assert not result.violation, result.path
    assert result.ends


@pytest.mark.parametrize("keys", ["AAB", "ABA", "BAA"])
@pytest.mark.parametrize("poison", [0, 1, 2])
def test_poison_event_becomes_a_dead_letter_and_the_other_events_are_published(keys: str, poison: int) -> None:
    result = check_model(written(keys, failures=1), Algorithm(poison=poison, kinds="RV"))
    assert not result.violation, result.path
    assert result.ends


@pytest.mark.parametrize("faults", [{"stalls": 1}, {"kills": 1}, {"disconnects": 1}], ids=str)
def test_poison_event_is_found_when_relays_also_pause_or_crash_for_other_reasons(faults: dict[str, int]) -> None:
    result = check_model(written("AAB", **faults), Algorithm(poison=1))
    assert not result.violation, result.path


MUTANTS = {
    "writers_lock": (BATCHES_OF_TWO, to_be_written("AA"), "1 arrives before"),
    "read_from_watermark": (
        BATCHES_OF_TWO,
        to_be_written("AAB"),
        "invalid final state",
    ),  # the relay reads past an event that commits late
    "one_snapshot": (BATCHES_OF_TWO, to_be_written("AAB"), "2 arrives before"),
    "one_batch_in_flight": (BATCHES_OF_TWO, to_be_written("AAB"), "2 arrives before"),
    "wait_for_writers": (BATCHES_OF_TWO, to_be_written("AAB"), "invalid final state"),
    "read_again": (BATCHES_OF_TWO, to_be_written("AAB"), "2 arrives before"),
    "withhold": (BATCHES_OF_TWO, to_be_written("AA", failures=1), "1 arrives before"),
    "hold_successors": (BATCHES_OF_TWO, to_be_written("AA", failures=1), "1 arrives before"),
    "free_when_empty": (BATCHES_OF_TWO, written("AA", "A", failures=1), "2 arrives before"),
    "fence_settle": (BATCHES_OF_TWO, written("AAB", stalls=1, failures=1), ""),
    "fence_read": (BATCHES_OF_ONE, written("BA", "A", stalls=1, failures=1), "2 arrives before"),
    "fence_after_revoking": (BATCHES_OF_TWO, written("AA", disconnects=1, failures=1), ""),
    "revoke_keeps_owner": (Algorithm(poison=1), written("ABA"), "the poison event crashed"),
    "record_in_flight": (Algorithm(poison=1), written("ABA"), "the poison event crashed"),
    "count_crashes": (Algorithm(poison=1), written("ABA"), "the poison event crashed"),
    "count_crashes_once": (Algorithm(poison=1, kinds="V"), written("ABA", failures=4), "dead without a reason"),
    "recover_parked": (Algorithm(poison=1, kinds="R"), written("AAB", failures=1), "the poison event crashed"),
}


@pytest.mark.parametrize("rule", MUTANTS)
def test_model_check_fails_without_this_rule(rule: str) -> None:
    algorithm, start, expected = MUTANTS[rule]
    mutant = Algorithm(Rules(**{rule: False}), algorithm.batch, algorithm.poison, algorithm.kinds)

    result = check_model(start, mutant)

    assert result.violation, "the model check did not detect the missing rule"
    assert result.violation.startswith(expected), (result.violation, result.path)
    assert not check_model(start, algorithm).violation, "the scenario fails even with the rule"


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("algorithm", "start"),
    [
        (BATCHES_OF_TWO, to_be_written("AAB", stalls=1, kills=1)),
        (BATCHES_OF_TWO, to_be_written("AAB", stalls=1, failures=1)),
        (BATCHES_OF_TWO, to_be_written("AAB", disconnects=1, failures=1)),
        (Algorithm(), to_be_written("AAB", stalls=1, failures=1, rollbacks=1)),
        # Two stalls, a crash and two failures together have 12 million states, which need 11 GB of memory.
        (Algorithm(kinds="RPV"), written("AA", "B", stalls=1, kills=1, failures=2, operators=1)),
        (Algorithm(kinds="RPV"), written("AA", "B", stalls=2, kills=0, failures=2, operators=1)),
        (Algorithm(kinds="RPV"), written("AA", "B", stalls=2, kills=1, failures=1, operators=1)),
    ],
)
def test_larger_scenarios(algorithm: Algorithm, start: State) -> None:
    result = check_model(start, algorithm)
    assert not result.violation, result.path
