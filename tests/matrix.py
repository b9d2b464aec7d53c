"""Which corners of the costly matrices CI leaves to ``make long``. Plain ``pytest`` runs them all.

A test is repeated for its cases (a fault point, an isolation level) and its servers (a version, a driver).
The first line of ``RULES`` that matches its name says what is kept. Every test runs at least once.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass

import pytest

MAIN = ("mysql", "postgres")
SERVER = re.compile(r"\b(sqlite|postgres|mysql\d*|mariadb\d*)\b(?:\+\w+|-\w*(?:sqlite|pg2?|mysql|mysqldb|asyncmy)\b)?")


@dataclass(frozen=True, slots=True)
class Corner:
    """One repetition of a test. ``server`` is the database, without the driver or broker that goes with it."""

    id: str
    case: str
    server: str


def whole(corner: Corner) -> set[str]:
    return {corner.id}


def each_case_and_each_server(corner: Corner) -> set[str]:
    return {corner.case, corner.server}


def each_case_on_mysql_and_postgres(corner: Corner) -> set[str]:
    return {corner.case, corner.case + corner.server} if corner.server in MAIN else {corner.case}


def each_case(corner: Corner) -> set[str]:
    """The servers take turns."""
    return {corner.case}


def once(corner: Corner) -> set[str]:
    return {"any"}


RULES: dict[str, Callable[[Corner], set[str]]] = {
    # The contracts, and what costs next to nothing: here every version and every driver has its say.
    r"^tests/(conformance|unit)/|outbox/test_(add|add_async|bytes|effects|commit_hook|waking)\.py": whole,
    # What differs between versions.
    r"migration\.py|test_plans|deadlock|store/test_processes|test_install_makes|conflict_of_exactly|test_a_batch_tells"
    r"|test_exactly_what_is_finished|test_a_lock_that|test_silent_sessions": each_case_and_each_server,
    # One way out of a process, taken for another signal or format.
    r"test_a_demo_that_is_ended|test_ctrl_c_keeps|test_a_full_disk_behind": once,
    # Each corner starts processes.
    r"^tests/(crash/test_(kill_points|effects_killed|relay_)|acceptance/test_(relay_|dead_|prune|scheduled|init))"
    r"|prune/test_kills|test_with_processes_that|log/test_crashes": each_case,
    # Each corner, or each server, makes its own tables.
    r"^tests/integration/(outbox/|prune/|store/test_(faults|retries))"
    r"|test_the_cases_pass_under_django": each_case_on_mysql_and_postgres,
    r"": whole,
}
"""Each function says what a corner covers; corners are taken until all of that is covered."""


def redundant(ids: Iterable[str]) -> set[str]:
    """Those of these tests that cover nothing which the others do not."""
    tests: dict[str, list[Corner]] = defaultdict(list)
    for one in ids:
        test, _, parameters = one.partition("[")
        server = SERVER.search(parameters)
        case = SERVER.sub("", parameters).strip("-")
        tests[test].append(Corner(one, case, server[1] if server else ""))
    turns: dict[str, Counter[str]] = defaultdict(Counter)
    return {one.id for test, all_ in tests.items() for one in _left_over(test, all_, turns[test.partition("::")[0]])}


def _left_over(test: str, corners: list[Corner], turns: Counter[str]) -> list[Corner]:
    covers = next(rule for names, rule in RULES.items() if re.search(names, test))
    left = [] if covers is whole else list(corners)
    covered: set[str] = set()
    while useful := [one for one in left if covers(one) - covered]:
        best = max(useful, key=lambda one: (len(covers(one) - covered), one.server in MAIN, -turns[one.server]))
        covered |= covers(best)
        turns[best.server] += 1
        left.remove(best)
    return left


def in_rounds(always: int, long: int) -> pytest.MarkDecorator:
    """Gives a test the argument ``rounds``."""
    return pytest.mark.parametrize("rounds", [always, pytest.param(long, marks=pytest.mark.long)])


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--corners-are-long", action="store_true", help="mark what tests/matrix.py finds redundant")


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if config.getoption("--corners-are-long"):
        usual = {one.nodeid: one for one in items if not {"long", "fault"} & {mark.name for mark in one.iter_markers()}}
        for name in redundant(usual):
            usual[name].add_marker(pytest.mark.long)
