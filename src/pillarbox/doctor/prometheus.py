"""Whether Prometheus has a metric, and an alert on it."""

from __future__ import annotations

import re
from http.client import HTTPException
from typing import Final, Generic, NamedTuple, TypeVar
from urllib.parse import urlencode

import msgspec

from pillarbox.brokers.url import open_url
from pillarbox.doctor.check import NotVisible, Seen, passed, warned
from pillarbox.doctor.installation import Installation
from pillarbox.doctor.patience import ANSWER_SECONDS
from pillarbox.errors import PrometheusUnavailableError

T = TypeVar("T")

_MOST_BYTES: Final = 32 * 1024 * 1024


class Alert(NamedTuple):
    """``query`` is a pattern for its rule; a sample of ``metric`` is there whenever an outbox is scraped."""

    about: str
    query: str
    metric: str


LATE: Final = Alert("the age of events", "pillarbox_outbox_oldest_seconds", "pillarbox_outbox_oldest_seconds")
DEAD: Final = Alert(
    "dead letters", r'pillarbox_outbox_\w{1,60}\{[^}]{0,500}["|](DEAD|dead-letters)', "pillarbox_outbox_deliveries"
)


class _Rule(msgspec.Struct):
    name: str
    query: str


class _Group(msgspec.Struct):
    rules: list[_Rule]


class _Rules(msgspec.Struct):
    groups: list[_Group]


class _Series(msgspec.Struct):
    result: list[object]


class _Answer(msgspec.Struct, Generic[T]):
    data: T


def alert_on(at: Installation, wanted: Alert) -> Seen:
    """Looks for its rule, and for a fresh sample."""
    about, query, metric = wanted
    groups = _get(at, "rules?type=alert", _Answer[_Rules]).groups
    alerts = [rule.name for group in groups for rule in group.rules if re.search(query, rule.query)]
    if not alerts:
        yield warned(f"Prometheus has no alert on {about}", "Add deploy/alerts.yaml to its rule_files.")
    elif not _get(at, f"query?{urlencode({'query': f'count({metric})'})}", _Answer[_Series]).result:
        yield warned(f"Prometheus has no fresh sample of {metric}", "pillarbox relay --http HOST:PORT  # and scrape it")
    else:
        yield passed(f"Prometheus scrapes {metric} and has the alert {alerts[0]}")


def _get(at: Installation, path: str, kind: type[_Answer[T]]) -> T:
    address = at.options.prometheus
    if address is None:
        raise NotVisible("whether an alert would ring is not known", "pillarbox doctor --prometheus http://HOST:9090")
    at.patience.before_asking(address)
    try:
        with open_url(f"{address.rstrip('/')}/api/v1/{path}", timeout=ANSWER_SECONDS) as answer:
            return msgspec.json.decode(answer.read(_MOST_BYTES), type=kind).data
    except (OSError, ValueError, HTTPException, msgspec.DecodeError) as error:
        away = PrometheusUnavailableError(f"Prometheus at {address} does not answer as it should: {error}.")
        raise at.patience.give_up(address, away) from error
