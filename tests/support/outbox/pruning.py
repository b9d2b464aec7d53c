"""Runs a pruner to the end."""

import time
from collections.abc import Callable

from pillarbox.core.retention.pruner import Pruner, StepResult


def run(pruner: Pruner, *, once: bool = False, pause: Callable[[float], object] = time.sleep) -> StepResult:
    """Call ``pruner.step()`` until the run is complete or another pruner holds the lock, and return the last result.

    Args:
        pruner: The pruner to run.
        once: Stop after one step. Defaults to False.
        pause: The function that waits between steps. Defaults to ``time.sleep``.
    """
    while True:
        result = pruner.step()
        if once or result.finished or result.locked_out:
            return result
        pause(result.pause)
