"""Signal numbers that the lab can name on every platform."""

from __future__ import annotations

import signal
import sys
from typing import Final

SIGKILL: Final = 9

if sys.platform == "win32":
    # Windows does not have these signals. `processes.spawn_server` suspends and resumes the process instead.
    SIGSTOP = 19
    SIGCONT = 18
    TERMINATION_SIGNALS: Final = (signal.SIGTERM, signal.SIGBREAK)
else:
    SIGSTOP = signal.SIGSTOP
    SIGCONT = signal.SIGCONT
    TERMINATION_SIGNALS: Final = (signal.SIGTERM, signal.SIGHUP)
