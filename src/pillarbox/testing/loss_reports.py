"""Show the events that a test has lost in pytest's warnings, and fail the test if it uses ``pillarbox_outbox``."""

from __future__ import annotations

import warnings
from collections import deque
from collections.abc import Iterator

import pytest

from pillarbox.errors import PillarboxError, PillarboxWarning
from pillarbox.support import lost_events


class LostEventsPlugin:
    """Collects the losses from all threads, and reports them after a test's function and after its teardown."""

    def __init__(self) -> None:
        self._losses: deque[tuple[str, PillarboxError]] = deque()  # each with the ID of its test

    @pytest.hookimpl(hookwrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Iterator[None]:
        test_id = item.nodeid
        observer = lost_events.LossObserver(lambda error: self._losses.append((test_id, error)))

        previous = lost_events.current_observer  # A test can run pytest in its own process.
        lost_events.current_observer = observer
        yield
        lost_events.current_observer = previous

    @pytest.hookimpl(trylast=True)
    def pytest_runtest_call(self, item: pytest.Item) -> None:
        self._end_test()
        self._report(item)

    @pytest.hookimpl(tryfirst=True, specname="pytest_runtest_teardown")
    def pytest_before_teardown(self) -> None:
        self._end_test()  # pytest skips the hook above if the test has failed.

    @pytest.hookimpl(trylast=True)
    def pytest_runtest_teardown(self, item: pytest.Item) -> None:
        self._report(item)

    def _end_test(self) -> None:
        if lost_events.current_observer is not None:
            lost_events.current_observer.end_test()

    def _report(self, item: pytest.Item) -> None:
        own_errors = []
        while self._losses:
            test_id, error = self._losses.popleft()
            if test_id == item.nodeid:
                own_errors.append(str(error))
                warnings.warn(str(error), PillarboxWarning, stacklevel=1)
            else:
                warnings.warn(f"In the earlier test {test_id}: {error}", PillarboxWarning, stacklevel=1)

        if own_errors and "pillarbox_outbox" in getattr(item, "fixturenames", ()):
            pytest.fail("\n".join(own_errors), pytrace=False)
