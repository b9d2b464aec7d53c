"""Run only part of an expensive test matrix in CI, and leave the rest to ``make long``.

Many tests are parametrized twice: by case (a fault point, an isolation level) and by database (a version, a driver).
The ``matrix`` marker says which of these combinations CI needs::

    @pytest.mark.matrix("each_case")

``STRATEGIES`` lists the choices. With ``--reduce-matrix``, all other combinations get the marker ``long``. Plain
``pytest`` runs every combination.

A test that needs a server and has no marker runs each case once. In ``DIALECT_PATHS``, it also runs at least once on
both MySQL and PostgreSQL. Every other version, driver and broker of these tests runs at least once in each file.
In ``TOOL_PATHS``, each case runs only once.
The conformance suites of ``pillarbox_lab`` run on every server, unless they have the marker.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.support.plugins.tiers import TESTS, is_within

MAIN_DATABASES = ("mysql", "postgres")
DATABASE_PARAMETER = re.compile(
    r"\b(sqlite|postgres|mysql\d*|mariadb\d*)\b(?:\+\w+|-\w*(?:sqlite|pg2?|mysql|mysqldb|asyncmy)\b)?"
)
DIALECT_PATHS = [TESTS / "integration" / path for path in ("core/inbox", "core/outbox", "core/relay/sql", "db")]
"""The tests of the SQL that stores events and inbox records, which differs between databases."""
TOOL_PATHS = [
    TESTS / path
    for path in (
        "acceptance",
        "integration/frameworks",
        "integration/ops/dashboard",
        "integration/ops/doctor",
        "integration/ops/telemetry",
    )
]
"""The slow tests of code that is built on the core. The core's own tests cover the versions, drivers and brokers."""


@dataclass(frozen=True, slots=True)
class Combination:
    """One run of a parametrized test. ``servers`` is the database with its driver or broker, if the ID names one."""

    id: str
    case: str
    database: str
    servers: str

    @classmethod
    def parse(cls, parameter_id: str) -> "Combination":
        found = DATABASE_PARAMETER.search(parameter_id)
        servers, database = found.group(0, 1) if found else ("", "")
        return cls(parameter_id, DATABASE_PARAMETER.sub("", parameter_id).strip("-"), database, servers)


STRATEGIES: dict[str, Callable[[Combination], set[str]]] = {
    # For quick tests of code that differs between drivers, or has its own SQL for each case on each database.
    "each_combination": lambda run: {run.id},
    # For behavior that differs between database versions.
    "each_case_and_database": lambda run: {run.case, run.database},
    # For SQL that differs between databases. The cases take turns, and a test with a single case runs on both.
    "each_case_on_mysql_and_postgres": lambda run: (
        {run.case, run.database} if run.database in MAIN_DATABASES else {run.case}
    ),
    # For tests that start processes. The databases take turns.
    "each_case": lambda run: {run.case},
    # For tests with large tables, which take minutes on a server.
    "each_case_on_sqlite": lambda run: {run.case} if run.database == "sqlite" else set(),
    "once": lambda run: {"any"},
}
"""Each function returns what one combination covers. Combinations are selected until everything is covered."""


def select(parameter_ids: Iterable[str], strategy: str, database_uses: Counter[str]) -> set[str]:
    """Return the parameter IDs that CI runs. ``database_uses`` is shared by the tests of a file, and is updated."""
    covers = STRATEGIES[strategy]
    combinations = [Combination.parse(parameter_id) for parameter_id in parameter_ids]
    selected: set[str] = set()
    covered: set[str] = set()
    while useful := [run for run in combinations if covers(run) - covered]:
        best = max(
            useful,
            key=lambda run: (len(covers(run) - covered), run.database in MAIN_DATABASES, -database_uses[run.database]),
        )
        covered |= covers(best)
        database_uses[best.database] += 1
        selected.add(best.id)
    return selected


def select_in_file(tests: Mapping[str, tuple[str, Sequence[str]]], unmarked: Collection[str]) -> dict[str, set[str]]:
    """Return the parameter IDs that CI runs for each test of a file, given each test's strategy and parameter IDs.

    A version, driver or broker that the strategies leave out is added to the first ``unmarked`` test that has it.
    """
    database_uses = Counter[str]()
    selected = {test: select(ids, strategy, database_uses) for test, (strategy, ids) in tests.items()}
    covered = {Combination.parse(parameter_id).servers for ids in selected.values() for parameter_id in ids}
    for test, (_, ids) in tests.items():
        for run in map(Combination.parse, ids if test in unmarked else ()):
            if run.servers not in covered:
                covered.add(run.servers)
                selected[test].add(run.id)
    return selected


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--reduce-matrix",
        action="store_true",
        help="mark the combinations that CI does not need as `long`",
    )


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if not config.getoption("--reduce-matrix"):
        return
    files: dict[Path, dict[str, dict[str, pytest.Item]]] = defaultdict(lambda: defaultdict(dict))
    for item in items:
        if strategy := _find_strategy(item):
            test, _, parameter_id = item.nodeid.partition("[")
            files[item.path][f"{test} {strategy}"][parameter_id.removesuffix("]")] = item
    for path, tests in files.items():
        first_runs = {test: next(iter(runs.values())) for test, runs in tests.items()}
        unmarked = {test for test, item in first_runs.items() if not item.get_closest_marker("matrix")}
        selected = select_in_file(
            {test: (_find_strategy(first_runs[test]), list(runs)) for test, runs in tests.items()},
            unmarked=() if is_within(path, TOOL_PATHS) else unmarked,
        )
        for test, runs in tests.items():
            for parameter_id in runs.keys() - selected[test]:
                runs[parameter_id].add_marker(pytest.mark.long)


def _find_strategy(item: pytest.Item) -> str:
    """Return the name of the test's strategy, or an empty string if its combinations are not reduced."""
    if item.get_closest_marker("long") or item.get_closest_marker("fault"):
        return ""
    if marker := item.get_closest_marker("matrix"):
        return str(marker.args[0])
    if not isinstance(item, pytest.Function) or not item.get_closest_marker("integration"):
        return ""
    if not item.get_closest_marker("services") and "database_name" not in item.fixturenames:  # SQLite takes turns too
        return ""
    if item.function.__module__.startswith("pillarbox_lab.conformance"):
        return ""
    return "each_case_on_mysql_and_postgres" if is_within(item.path, DIALECT_PATHS) else "each_case"
