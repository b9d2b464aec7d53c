"""Under gevent, a consumer either works without blocking other greenlets or refuses to start."""

import subprocess
import sys

import pytest

from tests.support.consumer.deployments import on_both_databases

pytest.importorskip("gevent")

APPLICATION = """
from gevent import monkey; monkey.patch_all()
import sys, time
from sqlalchemy import Connection, create_engine
from pillarbox import Consumer, ConsumerSettings, Event, FailurePolicy, Pillarbox, Received, RetryPolicy
from pillarbox.errors import InvalidConsumerError

engine = create_engine(sys.argv[1])
pillarbox = Pillarbox(engine, broker="database", run_relay=True)
pillarbox.install()
settings, failures = ConsumerSettings(handler_timeout=0.3), FailurePolicy(retry=RetryPolicy(max_attempts=1))
consumer = pillarbox.consumer("stock", sources=["orders"], settings=settings, failures=failures)

@consumer.on("sleep")
def sleep_forever(event: Received):
    time.sleep(3600)

@consumer.on("query")
def query_forever(event: Received, connection: Connection):
    connection.exec_driver_sql("SELECT sleep(300)" if engine.name == "mysql" else "SELECT pg_sleep(300)")

with engine.begin() as connection:
    pillarbox.add_all(connection, [Event({}, type="sleep"), Event({}, type="query")], to="orders")
with pillarbox.running(), consumer.start() as running:
    running.wait_until(lambda: consumer.stats.dead == consumer.stats.timeouts == 2, 30)

kafka = Consumer("mail", database=engine, broker="kafka://127.0.0.1:1", sources=["orders"])
kafka.on("sleep")(sleep_forever)
try:
    kafka.run()
except InvalidConsumerError as error:
    print(error)
"""


@pytest.mark.long
@on_both_databases
def test_handlers_time_out_and_a_kafka_consumer_refuses_to_start(database_url: str) -> None:
    command = [sys.executable, "-c", APPLICATION, database_url]
    done = subprocess.run(command, capture_output=True, text=True, timeout=90, check=False)
    assert done.returncode == 0, done.stderr
    assert "in sleep_forever" in done.stderr
    assert "cannot run in a process that gevent has patched, because the Kafka client" in done.stdout
