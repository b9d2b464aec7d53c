"""Checks a consumer's ACLs before it subscribes.

The client reports a denial only some time after subscribing, and never reports that it has ended. So a consumer that
is denied closes its client, and this check keeps it from seeming ready with each new one.

Unlike other requests about groups, this one runs in the consumer's process, because a child would slow down each start.
The remaining risk is that librdkafka crashes if a connection drops during the request (``child_process.py``).
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from concurrent.futures import wait
from typing import Any, Final

from confluent_kafka import KafkaError, KafkaException, TopicCollection
from confluent_kafka.admin import AclOperation  # type: ignore[attr-defined]

from pillarbox.brokers.kafka.client import KafkaClients
from pillarbox.brokers.kafka.group_descriptions import describe_groups
from pillarbox.errors import AccessDeniedError

DENIED: Final = frozenset({KafkaError.GROUP_AUTHORIZATION_FAILED, KafkaError.TOPIC_AUTHORIZATION_FAILED})
DENIED_FIX: Final = "Check the names, and grant the user READ and DESCRIBE on the consumer's group and topics."


def require_read_access(clients: KafkaClients, group: str, topics: Sequence[str], timeout: float) -> None:
    """Raise AccessDeniedError (PB-008) if Kafka says that the user may not read the group or one of the topics.

    Other errors, such as a missing topic or an outage, are left to the requests that follow.
    """
    admin = clients.admin()
    deadline = time.monotonic() + timeout
    options: dict[str, Any] = {"include_authorized_operations": True, "request_timeout": timeout}
    by_topic = admin.describe_topics(TopicCollection(sorted(set(topics))), **options)
    requests = {f"the topic {name!r}": request for name, request in by_topic.items()}

    by_group = describe_groups(admin, [group], timeout, with_permissions=True)
    requests |= {f"the group {name!r}": request for name, request in by_group.items()}

    finished = wait(requests.values(), max(0.0, deadline - time.monotonic())).done
    for resource, request in requests.items():
        if request not in finished:
            continue

        reason = _find_denial(request.exception() or request.result())
        if reason:
            raise AccessDeniedError(
                f"Kafka at {clients.url.redacted} refused access to {resource}: {reason}.", fix=DENIED_FIX
            )


def _find_denial(response: Any) -> str:
    if isinstance(response, BaseException):
        is_denied = isinstance(response, KafkaException) and response.args[0].code() in DENIED
        return response.args[0].str() if is_denied else ""

    # The request itself needs DESCRIBE. A list without it comes from a server that does not report permissions.
    allowed = response.authorized_operations or ()
    if AclOperation.DESCRIBE in allowed and AclOperation.READ not in allowed:
        return "READ is not allowed"
    return ""
