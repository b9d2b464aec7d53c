"""The pairs of database and broker that crash tests run on."""

from typing import NamedTuple

import pytest


class Pair(NamedTuple):
    """The fixture names of a database and a broker. None selects the demo's SQLite database and database broker.

    ``long`` is set if other pairs already cover the broker or the database family, so that only the long tests run it.
    """

    database: str | None
    broker: str | None
    long: bool = False

    def __str__(self) -> str:
        if self.database is None:
            return "sqlite+database"
        return f"{self.database.removesuffix('_url')}+{str(self.broker).removesuffix('_url')}"

    def urls(self, request: pytest.FixtureRequest) -> tuple[str | None, str | None]:
        """Return the servers' URLs. The test is skipped or fails if a server is missing."""
        if self.database is None or self.broker is None:
            return None, None
        return request.getfixturevalue(self.database), request.getfixturevalue(self.broker)


PAIRS = [
    Pair(None, None),
    Pair("mysql_url", "kafka_url"),
    Pair("postgres_url", "rabbitmq_url"),
    Pair("mariadb_url", "rabbitmq_url", long=True),
    Pair("postgres_url", "nats_url", long=True),
]
