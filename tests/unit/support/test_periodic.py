"""The helper for threads that repeat a task."""

from pillarbox.support.process.periodic import FAILURES_UNTIL_NOT_READY, ThreadErrors


def test_only_consecutive_failures_are_a_problem() -> None:
    errors = ThreadErrors()

    def fail(times: int) -> None:
        for _ in range(times):
            with errors.catching():
                raise KeyError("a secret")

    fail(FAILURES_UNTIL_NOT_READY - 1)
    with errors.catching():
        pass
    fail(FAILURES_UNTIL_NOT_READY - 1)
    assert not errors.problem

    fail(1)
    assert errors.problem.endswith("keeps failing with KeyError; see the log")
