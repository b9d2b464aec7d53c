"""After a rollback, this release reads what a later release has added to a stored record."""

import json

from sqlalchemy import NullPool, create_engine

from pillarbox import install
from pillarbox.brokers.publishing import BrokerIdentity
from pillarbox.core.relay.sql.broker_registry import read_task_brokers
from pillarbox.db.sql.outbox_state import write_state


def test_a_further_field_in_the_record_of_a_task_broker_is_ignored(sqlite_url: str) -> None:
    install(sqlite_url)
    broker = BrokerIdentity("redis", ("cache:6379",), "database 0")
    with create_engine(sqlite_url, poolclass=NullPool).begin() as connection:
        write_state(connection, task_brokers=json.dumps({"celery:shop": [*broker, "a later field"]}))
        assert read_task_brokers(connection, ["celery:shop"]) == {"celery:shop": broker}
