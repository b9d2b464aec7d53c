"""``python -m tests``: run the integration tests, as ``make test-integration`` does. Arguments are passed to pytest.

Most tests spend their time waiting, so several run in parallel, each with its own database, virtual host or topic.
Tests that kill or freeze a shared server (marker ``fault``) run afterwards, in two groups at the same time: those that
break Kafka, and those that break another server.

A failed test is never run again. A lost event looks just like a wait that timed out, so a second try could hide it.
"""

import os
import subprocess
import sys
import tempfile

import pytest

WORKERS = os.environ.get("PILLARBOX_TEST_WORKERS", "3")
"""More than the cores of a small machine, because many tests wait for a lease, a consumer group or a server."""

PARALLEL = ["-n", WORKERS, "--dist", "worksteal", "--maxfail", "50", "--reduce-matrix"]


def main(arguments: list[str]) -> int:
    """Run every group of tests, even after a failure, and return the worst exit status."""

    def command(markers: str, *options: str) -> list[str]:
        return [sys.executable, "-m", "pytest", "--durations=10", "-m", f"{markers} and not long", *options, *arguments]

    statuses = [subprocess.call(command("integration and not fault", *PARALLEL))]
    with tempfile.TemporaryFile("w+") as output:  # printed at the end, so that the two reports do not mix
        other_faults = command("fault and not kafka", "-o", "cache_dir=.pytest_cache/others")
        with subprocess.Popen(other_faults, stdout=output, stderr=subprocess.STDOUT) as others:
            statuses.append(subprocess.call(command("fault and kafka", "-o", "cache_dir=.pytest_cache/kafka")))
            statuses.append(others.wait())
        output.seek(0)
        print(output.read(), end="", flush=True)
    ran = [status for status in statuses if status != pytest.ExitCode.NO_TESTS_COLLECTED]
    return max(ran, key=abs, default=int(pytest.ExitCode.NO_TESTS_COLLECTED))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
