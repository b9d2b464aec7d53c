"""Run only part of an expensive test matrix in CI, and leave the rest to ``make long``.

Many tests are parametrized twice: by case (a fault point, an isolation level) and by database (a version, a driver).
The ``matrix`` marker says which of these combinations CI needs::

    @pytest.mark.matrix("each_case")

``STRATEGIES`` lists the choices. With ``--reduce-matrix``, all other combinations get the marker ``long``. Plain
``pytest`` runs every combination, and so does CI for a test without the marker.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass

import pytest

MAIN_DATABASES = ("mysql", "postgres")
DATABASE_PARAMETER = re.compile(
    r"\b(sqlite|postgres|mysql\d*|mariadb\d*)\b(?:\+\w+|-\w*(?:sqlite|pg2?|mysql|mysqldb|asyncmy)\b)?"
)


@dataclass(frozen=True, slots=True)
class Combination:
    """One run of a parametrized test. ``database`` does not include the driver."""

    id: str
    case: str
    database: str

    @classmethod
    def parse(cls, parameter_id: str) -> "Combination":
        database = DATABASE_PARAMETER.search(parameter_id)
        return cls(parameter_id, DATABASE_PARAMETER.sub("", parameter_id).strip("-"), database[1] if database else "")


STRATEGIES: dict[str, Callable[[Combination], set[str]]] = {
    # For behavior that differs between database versions.
    "each_case_and_database": lambda run: {run.case, run.database},
    # For tests that create their own tables.
    "each_case_on_mysql_and_postgres": lambda run: (
        {run.case, run.case + run.database} if run.database in MAIN_DATABASES else {run.case}
    ),
    # For tests that start processes. The databases take turns.
    "each_case": lambda run: {run.case},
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


def in_rounds(always: int, long: int) -> pytest.MarkDecorator:
    """Parametrize a test's ``rounds`` argument with one value for CI and a larger one for ``make long``."""
    return pytest.mark.parametrize("rounds", [always, pytest.param(long, marks=pytest.mark.long)])


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--reduce-matrix",
        action="store_true",
        help="mark the combinations that a test's `matrix` marker does not require as `long`",
    )


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if not config.getoption("--reduce-matrix"):
        return
    tests: dict[tuple[str, str], dict[str, pytest.Item]] = defaultdict(dict)
    for item in items:
        marker = item.get_closest_marker("matrix")
        if marker and not item.get_closest_marker("long") and not item.get_closest_marker("fault"):
            test, _, parameter_id = item.nodeid.partition("[")
            tests[test, marker.args[0]][parameter_id] = item
    database_uses: dict[str, Counter[str]] = defaultdict(Counter)
    for (test, strategy), runs in tests.items():
        file = test.partition("::")[0]
        for parameter_id in runs.keys() - select(runs, strategy, database_uses[file]):
            runs[parameter_id].add_marker(pytest.mark.long)
