"""The plugin's assertion fixture, used from a separate pytest run."""

import pytest

pytest_plugins = ["pytester"]

EFFECTS = """
from uuid import UUID
from sqlalchemy import Column, MetaData, String, Table, create_engine, insert

payment = Table("payment", MetaData(), Column("event_id", String(36)))
A, B = UUID(int=1), UUID(int=2)

def paid(*ids):
    engine = create_engine("sqlite://")
    connection = engine.connect()
    payment.create(connection)
    connection.execute(insert(payment), [{"event_id": str(value)} for value in ids])
    return connection

def test_once(assert_exactly_once_effect):
    assert_exactly_once_effect(paid(A, B), payment.c.event_id, [A, B])

def test_twice(assert_exactly_once_effect):
    assert_exactly_once_effect(paid(A, A), payment.c.event_id, [A, B])
"""


def test_the_fixture_reports_missing_and_duplicated_effects_and_hides_its_own_traceback(
    pytester: pytest.Pytester,
) -> None:
    pytester.makepyfile(EFFECTS)
    result = pytester.runpytest_inprocess("-p", "no:cacheprovider")
    result.assert_outcomes(passed=1, failed=1)
    result.stdout.fnmatch_lines(
        [
            "E *AssertionError: 0 of 2 events had their effect exactly once.",
            "E *missing (1): 00000000-0000-0000-0000-000000000002",
            "E *duplicated (1): 00000000-0000-0000-0000-000000000001 (2 times)",
        ]
    )
    result.stdout.no_fnmatch_line("*exactly_once.py:*")


def test_the_plugin_loads_nothing_heavy_until_a_fixture_is_used(pytester: pytest.Pytester) -> None:
    """pytest loads the plugin in every run in the environment, even for unrelated projects."""
    pytester.makepyfile(
        """
        import sys

        def test_nothing_is_loaded():
            heavy = ("pillarbox_lab", "pillarbox.testing.recorder", "sqlalchemy")
            assert [name for name in sys.modules if name.startswith(heavy)] == []
        """
    )
    pytester.runpytest_subprocess("-p", "no:cacheprovider").assert_outcomes(passed=1)
