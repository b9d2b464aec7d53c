"""Where the services find the database and the brokers, from the environment."""

import os
from typing import Any, Final

from sqlalchemy import Engine, create_engine

from pillarbox import RelaySettings, RetryPolicy

PATIENT: Final = RetryPolicy(base=0.5, cap=3, max_attempts=2_000)
"""Nearly an hour of attempts before anything becomes a dead letter."""

RELAY: Final = RelaySettings(lease=6, broker_deadline=2.5, poll_min=0.02, poll_max=0.1, retry=PATIENT)
"""A short lease, so that what a killed relay held is free again after six seconds."""

MEMBER: Final = {"instance_id": os.environ.get("ALARMS_INSTANCE", "1")}
"""A static member has its partitions back as soon as it restarts. A second process needs another id."""


def named(what: str) -> str:
    """A topic or consumer group of this installation."""
    return f"{os.environ['ALARMS_NAME']}.{what}"


def engine(url: str | None = None) -> Engine:
    """MySQL or MariaDB."""
    return create_engine(
        url or os.environ["ALARMS_DATABASE"],
        isolation_level="READ COMMITTED",
        pool_pre_ping=True,
        connect_args={"read_timeout": 60, "write_timeout": 60},
    )


def kafka() -> str:
    """``kafka://host:port,host:port``."""
    return os.environ["ALARMS_KAFKA"]


def kafka_config(url: str | None = None) -> dict[str, Any]:
    """The same for Kafka's own client."""
    return {"bootstrap.servers": (url or kafka()).removeprefix("kafka://")}


def mqtt() -> str:
    """``mqtt://host:port``."""
    return os.environ["ALARMS_MQTT"]


def sms() -> str:
    """``http://host:port`` of the SMS gateway."""
    return os.environ["ALARMS_SMS"]
