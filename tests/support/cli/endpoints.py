"""Read the probes and metrics of a process that was started with `--http`."""

import re
import urllib.error
import urllib.request

from tests.support.cli.processes import Started

HTTP_ON_ANY_PORT = ("--http", "127.0.0.1:0")


def address(process: Started) -> str:
    """Return the address that the process listens on. The operating system chose the port."""
    process.wait_for("/metrics")
    match = re.search(r"http://(127\.0\.0\.1:\d+)/health", process.err)
    assert match
    return match[1]


def get(process: Started, path: str) -> tuple[int, str]:
    try:
        with urllib.request.urlopen(f"http://{address(process)}{path}", timeout=10) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()


def metric(process: Started, name: str) -> float:
    """Return the sum of all series of a metric."""
    lines = re.findall(rf"^{name}(?:{{[^}}]*}})? (\S+)$", get(process, "/metrics")[1], re.MULTILINE)
    return sum(map(float, lines))
