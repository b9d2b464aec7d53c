"""PB-028: a publisher that was opened before a fork refuses to work in the child, and still works in the parent."""

import os
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from pillarbox.events.destination import Exchange, Topic
from pillarbox_lab.brokers import open_publisher
from tests.support.brokers.forking import assert_refused_after_fork
from tests.support.servers import redis_server
from tests.support.servers.nats_server import Streams

pytestmark = [
    pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork"),
    pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning"),
]


def test_the_database_broker_is_not_used_across_a_fork(tmp_path: Path) -> None:
    assert_refused_after_fork(open_publisher(f"database+sqlite:///{tmp_path}/events.log"), Topic("t"))


def test_a_kafka_client_is_not_used_across_a_fork(kafka_url: str, make_topic: Callable[..., str]) -> None:
    assert_refused_after_fork(open_publisher(kafka_url, timeout=10), Topic(make_topic(1)))


def test_forked_child_of_a_kafka_publisher_exits_normally(kafka_url: str, make_topic: Callable[..., str]) -> None:
    """The child finalizes inherited objects at exit, and an inherited Kafka admin client would crash there."""
    script = f"""
import os, sys, threading, time
from pillarbox.events.destination import Topic
from pillarbox_lab.brokers import open_publisher
from pillarbox_lab.conformance.publisher_harness import message
publisher = open_publisher({kafka_url!r}, timeout=10)
publisher.publish([message(Topic({make_topic(1)!r}))])
deadline = time.monotonic() + 20
while any("replication" in thread.name for thread in threading.enumerate()) and time.monotonic() < deadline:
    time.sleep(0.01)
child = os.fork()
if child == 0:
    sys.exit(7)
code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
publisher.close()
sys.exit(code)
"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, timeout=60, check=False)
    assert done.returncode == 7, done.stderr.decode()


def test_a_rabbitmq_connection_is_not_used_across_a_fork(rabbitmq_url: str) -> None:
    assert_refused_after_fork(open_publisher(rabbitmq_url, timeout=5), Exchange("amq.fanout", ""), confirmed=False)


def test_a_nats_connection_is_not_used_across_a_fork(nats_url: str) -> None:
    with closing(Streams(nats_url)) as streams:
        assert_refused_after_fork(open_publisher(nats_url, timeout=5), Topic(streams.make()))


def test_a_redis_connection_is_not_used_across_a_fork(redis_url: str) -> None:
    with closing(redis_server.Streams(redis_url)) as streams:
        assert_refused_after_fork(open_publisher(redis_url, timeout=30), Topic(streams.new_name()))
