"""Run a command as a terminal does, and press Ctrl-C."""

import ctypes
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

# A Windows process can send Ctrl-C only to its own console, so this program joins the console of the command.
SEND_CTRL_C = """
import ctypes, sys
kernel = ctypes.windll.kernel32
kernel.FreeConsole()
assert kernel.AttachConsole(int(sys.argv[1])), ctypes.WinError()
kernel.SetConsoleCtrlHandler(None, True)
assert kernel.GenerateConsoleCtrlEvent(0, 0), ctypes.WinError()
"""


@contextmanager
def running_in_terminal(*command: str | Path, log: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Start a command with its own session or console, and kill it if it still runs when the block ends."""
    flags = 0
    if sys.platform == "win32":
        flags = subprocess.CREATE_NO_WINDOW
        ctypes.windll.kernel32.SetConsoleCtrlHandler(None, False)  # A CI job ignores Ctrl-C, and children inherit that.
    with (
        log.open("wb") as output,
        subprocess.Popen(command, stdout=output, stderr=output, start_new_session=True, creationflags=flags) as process,
    ):
        try:
            yield process
        finally:
            process.kill()


def press_ctrl_c(process: subprocess.Popen[bytes]) -> None:
    if sys.platform == "win32":
        subprocess.run([sys.executable, "-c", SEND_CTRL_C, str(process.pid)], check=True, timeout=60)
    else:
        os.killpg(process.pid, signal.SIGINT)
