"""One of several relay processes. Not a command for people: the supervisor starts it.

A JSON line on stdin says what to do; that stdin ends is how it learns that its supervisor is gone. It writes JSON lines
to stdout: once a second what its relays look like, at last how it went. A pipe of its own each way, and no memory
shared: a worker can be killed at any moment without harm to anybody.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import threading
from typing import Any, Final

from pillarbox.cli import logs
from pillarbox.cli.exit_codes import report
from pillarbox.cli.relays.group import RelayGroup, run_group
from pillarbox.cli.relays.plan import RelayTask, planned_relays
from pillarbox.errors import PillarboxError
from pillarbox.logs import get_logger

log = get_logger("pillarbox.cli")

REPORT_SECONDS: Final = 1.0


def main() -> int:
    """Read the task, work, report."""
    task = RelayTask.from_json(sys.stdin.readline())
    logs.configure(task.config.log)
    try:
        group = RelayGroup(planned_relays(task))
        for target in (_watch_supervisor, lambda: _report_each_second(group)):
            threading.Thread(target=target, daemon=True).start()
        ended = run_group(group, task)
    except PillarboxError as error:
        return report(error, as_json=task.config.log.json_lines)
    _write({"snapshots": [one.as_dict() for one in group.snapshots()], "report": ended.report})
    return ended.code


def _watch_supervisor() -> None:
    sys.stdin.read()
    log.warning("the parent process is gone: ending")
    os.kill(os.getpid(), signal.SIGTERM)


def _report_each_second(group: RelayGroup) -> None:
    pause = threading.Event()
    while not pause.wait(REPORT_SECONDS):
        _write({"snapshots": [one.as_dict() for one in group.snapshots()]})


def _write(value: dict[str, Any]) -> None:
    try:
        os.write(sys.stdout.fileno(), (json.dumps(value, default=str) + "\n").encode())
    except OSError as error:  # nobody reads any more; _watch_supervisor ends this process
        log.debug("nothing to report to: %s", error)


if __name__ == "__main__":
    sys.exit(main())
