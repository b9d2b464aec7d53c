"""Check the outcomes of a run of the fault lab."""

from pillarbox_lab.model import Planned, Run


def assert_expected_outcomes(run: Run) -> None:
    """Assert that every planned cell ran without errors and had its expected outcome."""
    planned = [cell for cell in run.cells if isinstance(cell.plan, Planned)]
    assert planned
    assert {str(cell.key): cell.error for cell in planned if cell.error} == {}
    assert {str(cell.key): cell.surprises for cell in planned if cell.surprises} == {}
