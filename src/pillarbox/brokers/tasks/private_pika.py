"""The one private name of pika that a relay needs for Dramatiq, which accepts older versions than the broker does."""

from __future__ import annotations

from typing import Any

from pillarbox.support.process.dependencies import private_api


@private_api("pika", "detect a wrong broker")
def read_cluster_name(connection: Any) -> str:
    """Return the name that a ``BlockingConnection`` has reached. Guarantee: a test system refuses the original's."""
    return str(connection._impl.server_properties.get("cluster_name", ""))
