"""A description of a group that times out must not abort the process, so the requests run in a child process."""

import subprocess
import sys

from services.access import bootstrap_of

# The timeouts end at different steps of a new client's search for the coordinator.
DESCRIBE_WITH_SHORT_TIMEOUTS = """
import sys
from confluent_kafka.admin import AdminClient
from pillarbox.brokers.kafka.group_descriptions import describe_groups

for milliseconds in range(1, 21):
    for is_used_again in (True, False):
        admin = AdminClient({"bootstrap.servers": sys.argv[1]})
        describe_groups(admin, ["unused"], milliseconds / 1000)
        if is_used_again:
            describe_groups(admin, ["unused"], 2)
        del admin
"""


def test_a_timeout_before_the_coordinator_is_reached_does_not_abort_the_process(kafka_url: str) -> None:
    command = [sys.executable, "-c", DESCRIBE_WITH_SHORT_TIMEOUTS, bootstrap_of(kafka_url)]

    child = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)

    assert child.returncode == 0, child.stderr
