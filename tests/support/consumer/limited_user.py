"""A database user with a connection limit."""

from typing import Any

from sqlalchemy import NullPool, create_engine, make_url

from pillarbox import Consumer
from pillarbox_lab.conformance.consumer_harness import ConsumerHarness
from services.access import unique
from tests.support.consumer.deployments import make_engine


class LimitedUser:
    """A database user whose connection limit a test can change. Open connections keep working."""

    def __init__(self, url: str) -> None:
        self._admin = create_engine(url, poolclass=NullPool)
        self._name = name = unique("limited").replace("-", "_")
        self.url = make_url(url).set(username=name, password="secret").render_as_string(hide_password=False)
        self._is_mysql = self._admin.name == "mysql"
        if self._is_mysql:  # MySQL counts only the connections that were opened while the user had a limit.
            self._execute(f"CREATE USER {name} IDENTIFIED BY 'secret' WITH MAX_USER_CONNECTIONS 100")
            self._execute(f"GRANT ALL ON {self._admin.url.database}.* TO {name}")
        else:
            self._execute(f"CREATE USER {name} PASSWORD 'secret' IN ROLE pg_read_all_data, pg_write_all_data")

    def set_limit(self, connections: int) -> None:
        option = "MAX_USER_CONNECTIONS" if self._is_mysql else "CONNECTION LIMIT"
        self._execute(f"ALTER USER {self._name} WITH {option} {connections}")

    def create_consumer(self, harness: ConsumerHarness, broker: str, is_async: bool, **settings: Any) -> Consumer:
        broker_url = "database" if broker == "database" else harness.under_test.broker
        return harness.consumer(database=make_engine(self.url, is_async=is_async), broker=broker_url, **settings)

    def close(self) -> None:
        self._execute(f"DROP USER {self._name}")

    def _execute(self, sql: str) -> None:
        with self._admin.begin() as connection:
            connection.exec_driver_sql(sql)
