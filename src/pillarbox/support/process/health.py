"""The result of a health check, which relays and consumers both report."""

from collections.abc import Mapping
from typing import NamedTuple


class Health(NamedTuple):
    """The result of a health check of a relay or consumer.

    Attributes:
        live: False if the process needs a restart.
        ready: True if the process can deliver events right now.
        problems: The reasons why it is not ready. They never quote an event, so anyone may see them.
        details: Additional values for operators. The keys can change in any release.
        errors: The messages of the current errors, such as those from the database and the broker. They can quote a
            payload or an ordering key, so do not serve them without a login.

    Example:
        health = consumer.health()
        status = 200 if health.ready else 503
    """

    live: bool
    ready: bool
    problems: tuple[str, ...] = ()
    details: Mapping[str, object] = {}
    errors: tuple[str, ...] = ()
