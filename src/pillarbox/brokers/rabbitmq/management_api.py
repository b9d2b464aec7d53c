"""A client for RabbitMQ's management API."""

from __future__ import annotations

import http.client
import json
import time
import urllib.error
import urllib.request
from base64 import b64encode
from collections.abc import Mapping
from typing import Any, Final
from urllib.parse import quote, urlsplit

from pillarbox.brokers.rabbitmq.url import RabbitUrl, parse_rabbitmq_url
from pillarbox.brokers.url import format_host
from pillarbox.errors import (
    AccessDeniedError,
    BrokerError,
    BrokerUnavailableError,
)
from pillarbox.support.http import add_proxy_advice, open_url
from pillarbox.support.text.logs import get_logger

_log = get_logger("pillarbox.brokers.rabbitmq")


# Inspecting destinations
#
# This needs the management API. AMQP can show that a queue exists, but not its type or its bindings.

_PORT: Final = 15672
_TLS_PORT: Final = 15671
_CHECK_SECONDS: Final = 10.0


def open_management_api(url: str) -> ManagementApi:
    """Return the API for one check of the doctor. All of its requests share one deadline."""
    return ManagementApi(parse_rabbitmq_url(url, connect_timeout=_CHECK_SECONDS), time.monotonic() + _CHECK_SECONDS)


def has_policy_information(queue: Mapping[str, Any]) -> bool:
    """Return whether the queue's description includes its policy.

    RabbitMQ 3 reports policies only with a queue's statistics, which a new queue lacks for several seconds.
    """
    return "effective_policy_definition" in queue


class ManagementApi:
    """Reads from the management API of one virtual host.

    Unless the URL has the API's address, this asks ``node`` first. If a node does not answer, it asks the next one.
    """

    def __init__(self, url: RabbitUrl, deadline: float, node: Any = None) -> None:
        self.url = url
        node = node or url.nodes[0]
        if url.management:
            addresses = [url.management]
        else:
            addresses = [_default_address(candidate) for candidate in (node, *url.nodes)]
        self._base_urls = list(dict.fromkeys(_base_url(address) for address in addresses))

        credentials = f"{node.credentials.username}:{node.credentials.password}"
        self._authorization = f"Basic {b64encode(credentials.encode()).decode()}"
        self._vhost = quote(node.virtual_host, safe="")
        self._tls = node.ssl_options.context if node.ssl_options else None
        self._deadline = deadline

    def get(self, kind: str, name: str, suffix: str = "") -> Any:
        """Fetch an object from the API, or return None if it does not exist."""
        path = f"{kind}/{self._vhost}/{quote(name, safe='')}"
        if suffix:
            path += f"/{suffix}"
        return self._get(path)

    def queue(self, name: str) -> Any:
        """Describe a queue and its policy, or return None if it does not exist."""
        # Try without statistics first, because they are several seconds old. Older versions of RabbitMQ report the
        # policy only together with the statistics.
        queue = self._get(f"queues/{self._vhost}/{quote(name, safe='')}?disable_stats=true")
        if queue is None or has_policy_information(queue):
            return queue
        return self.get("queues", name)

    def queue_history(self, name: str) -> Any:
        """Describe a queue with samples of its length and deliveries. RabbitMQ keeps those for ten minutes."""
        samples = "lengths_age=600&lengths_incr=5&msg_rates_age=600&msg_rates_incr=5"
        return self._get(f"queues/{self._vhost}/{quote(name, safe='')}?{samples}")

    def count_published(self, exchange: str, seconds: int) -> int:
        """Return the number of messages that the exchange received in the last ``seconds``."""
        path = f"exchanges/{self._vhost}/{quote(exchange, safe='')}?msg_rates_age={seconds}&msg_rates_incr=5"
        description = self._get(path) or {}
        statistics = description.get("message_stats") or {}
        samples = statistics.get("publish_in_details", {}).get("samples", ())

        counts = [int(item["sample"]) for item in samples] or [0]
        return max(counts) - min(counts)

    def arguments(self, kind: str) -> Mapping[str, Mapping[str, Any]]:
        """Return the arguments of every queue or exchange, by name. ``kind`` is ``"queues"`` or ``"exchanges"``."""
        items = self._get(f"{kind}/{self._vhost}?columns=name,arguments") or ()
        return {item["name"]: item.get("arguments") or {} for item in items}

    def _get(self, path: str) -> Any:
        while len(self._base_urls) > 1:
            try:  # A frozen node never answers, so leave half of the time for the others.
                return self._request(self._base_urls[0], path, (self._deadline - time.monotonic()) / 2)
            except AccessDeniedError:  # All nodes have the same users, and another node's outage would hide this.
                raise
            except BrokerError as error:
                _log.debug("%s Trying the next node.", error.message)
                del self._base_urls[0]

        return self._request(self._base_urls[0], path, self._deadline - time.monotonic())

    def _request(self, base_url: str, path: str, timeout: float) -> Any:
        if timeout <= 0:
            raise _unavailable_error(base_url, "the request timed out")

        request = urllib.request.Request(f"{base_url}/api/{path}")
        request.add_unredirected_header("Authorization", self._authorization)
        try:
            with open_url(request, timeout=timeout, context=self._tls) as response:
                return json.load(response)
        except urllib.error.HTTPError as error:
            if error.code == 404:
                return None

            if error.code in (401, 403):
                raise AccessDeniedError(
                    f"RabbitMQ's management API at {base_url} denied access: HTTP {error.code} {error.reason}.",
                    fix="Give the user the tag `management` (`rabbitmqctl set_user_tags USER management`).",
                ) from error

            raise _unavailable_error(base_url, f"HTTP {error.code}") from error
        except (OSError, ValueError, http.client.HTTPException) as error:  # a URLError is an OSError
            raise _unavailable_error(base_url, str(error)) from error


def _unavailable_error(base_url: str, reason: str) -> BrokerError:
    return BrokerUnavailableError(
        add_proxy_advice(f"RabbitMQ's management API at {base_url} does not answer: {reason}.", base_url),
        fix="Run `rabbitmq-plugins enable rabbitmq_management` or use a `-management` Docker image, and open the"
        " API's port. If the API has another address, add ?management=http://host:15672 to the broker URL.",
    )


def _base_url(address: str) -> str:
    """Return an address without its credentials, which must not appear in errors.

    >>> _base_url("https://ada:secret@proxy/rabbitmq/")
    'https://proxy/rabbitmq'
    """
    parts = urlsplit(address)
    return f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}{parts.path.rstrip('/')}"


def _default_address(node: Any) -> str:
    host = format_host(node.host)
    if node.ssl_options:
        return f"https://{host}:{_TLS_PORT}"
    return f"http://{host}:{_PORT}"
