"""Every use of unittest's private attributes."""

import sys

from pillarbox.support.process.dependencies import private_api


@private_api("Python", "keep a test run from publishing real events")
def is_unittest_running() -> bool:
    """Return whether a unittest runner has started in this process.

    unittest has no plugin hook, but its runners register their TestResult before the first test starts.
    """
    signals = sys.modules.get("unittest.signals")
    # Another thread may still be importing the module.
    return signals is not None and hasattr(signals, "registerResult") and bool(signals._results)
