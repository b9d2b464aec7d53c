"""Refuses the librdkafka options that can lose, skip or reorder events, or expose uncommitted ones.

The tables are the result of a review of https://github.com/confluentinc/librdkafka/blob/master/CONFIGURATION.md for
version 2.16. "Refused Kafka options" in ``docs/reference/brokers.md`` also says why the other options are allowed.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from typing import Any, Final, NamedTuple

from pillarbox.errors import InvalidUrlError

_TOPIC_SETTINGS: Final = "default.topic.config"
"""confluent-kafka copies this dictionary over the other settings. It can contain any option."""

_ALIASES: Final = {
    "request.required.acks": "acks",
    "metadata.broker.list": "bootstrap.servers",
    "delivery.timeout.ms": "message.timeout.ms",
    "message.send.max.retries": "retries",
    "queue.buffering.max.ms": "linger.ms",
    "auto.commit.enable": "enable.auto.commit",
}
"""librdkafka's other names for the options that Pillarbox sets or checks."""

_TOPIC_OPTIONS: Final = frozenset(
    {
        "acks",
        "auto.offset.reset",
        "enable.auto.commit",
        "message.timeout.ms",
        "offset.store.method",
        "partitioner",
        "queuing.strategy",
        "request.timeout.ms",
    }
)
"""librdkafka also accepts these options and their aliases with the prefix ``topic.``."""

_TRUE: Final = ("true", "t", "1")
_FALSE: Final = ("false", "f", "0")


class FixedOption(NamedTuple):
    """An option that may only repeat the value that Pillarbox uses anyway."""

    spellings: Collection[str]  # of that value, in lower case
    harm: str  # what any other value can do
    replacement: str = ""  # a sentence that says how to get the effect safely


FIXED_OPTIONS: Final = {
    "acks": FixedOption(("all", "-1"), "lose events that not all in-sync replicas have stored"),
    "enable.idempotence": FixedOption(_TRUE, "let the client's retries duplicate and reorder events"),
    "enable.gapless.guarantee": FixedOption(_TRUE, "store an event after an earlier one has failed"),
    "allow.auto.create.topics": FixedOption(_FALSE, "turn a misspelled destination into a topic that nobody reads"),
    "queuing.strategy": FixedOption(("fifo",), "reorder events"),
    "delivery.report.only.error": FixedOption(_FALSE, "hide Kafka's confirmations from the relay"),
    "transactional.id": FixedOption((), "stop the relay, which does not use Kafka's transactions"),
    "api.version.request": FixedOption(_TRUE, "select an old record format, which has no headers and no transactions"),
    "test.mock.num.brokers": FixedOption(("0",), "replace the cluster with one that keeps events only in memory"),
    "topic.blacklist": FixedOption(("",), "hide topics and their events", "List a consumer's topics in `sources`."),
}

_COMMITTED_TOO_EARLY: Final = "commit the offset of an event before it is handled"
FIXED_CONSUMER_OPTIONS: Final = {
    "auto.offset.reset": FixedOption(
        ("earliest", "smallest", "beginning"),
        "skip or stop reading the events of a partition that has no valid offset",
        'To start a new consumer at the end of its topics, pass start_at="latest".',
    ),
    "enable.auto.commit": FixedOption(_FALSE, _COMMITTED_TOO_EARLY, "Pillarbox commits the offsets itself."),
    "enable.auto.offset.store": FixedOption(_FALSE, _COMMITTED_TOO_EARLY, "Pillarbox commits the offsets itself."),
    "offset.store.method": FixedOption(("broker",), "hide the offsets from the group's other members"),
    "check.crcs": FixedOption(_TRUE, "pass a damaged record to a handler"),
    "isolation.level": FixedOption(("read_committed",), "deliver the records of aborted transactions"),
}

_KEYED_PARTITIONERS: Final = ("murmur2_random", "murmur2", "consistent_random", "consistent", "fnv1a_random", "fnv1a")
_REFRESH_INTERVAL: Final = "topic.metadata.refresh.interval.ms"


def normalize_options(options: Mapping[str, Any], redacted: str) -> dict[str, Any]:
    """Give each option one name, so that no other spelling can bypass a check or override a setting."""
    topic_settings = options.get(_TOPIC_SETTINGS, {})
    if not isinstance(topic_settings, Mapping):
        raise InvalidUrlError(
            f"{redacted} sets {_TOPIC_SETTINGS}, but not to a dictionary.", fix="Set each of its options directly."
        )

    normalized = {_normalize_name(name): value for name, value in options.items() if name != _TOPIC_SETTINGS}
    if topic_settings:
        normalized |= normalize_options(topic_settings, redacted)
    return normalized


def _normalize_name(name: str) -> str:
    without_prefix = name.removeprefix("topic.")
    topic_option = _ALIASES.get(without_prefix, without_prefix)
    if topic_option in _TOPIC_OPTIONS:
        return topic_option
    return _ALIASES.get(name, name)


def remove_fixed_options(options: Mapping[str, Any], fixed: Mapping[str, FixedOption], redacted: str) -> dict[str, Any]:
    """Return the normalized options without the fixed ones. Raise InvalidUrlError if one of those has another value."""
    for name, value in options.items():
        option = fixed.get(name)
        if option is not None and str(value).strip().lower() not in option.spellings:
            raise InvalidUrlError(
                f"{redacted} sets {name}={value}, which can {option.harm}.",
                fix=f"Remove {name}. {option.replacement}".strip(),
            )

    return {name: value for name, value in options.items() if name not in fixed}


def refuse_unsafe_values(settings: Mapping[str, Any], redacted: str) -> None:
    """Check the options that have more than one safe value. Raise InvalidUrlError."""
    partitioner = settings["partitioner"]
    if partitioner not in _KEYED_PARTITIONERS:
        raise InvalidUrlError(
            f"{redacted} sets partitioner={partitioner}. A partitioner that ignores keys spreads a key over partitions,"
            " which breaks its order.",
            fix=f"Remove partitioner, or choose one of: {', '.join(_KEYED_PARTITIONERS)}.",
        )

    interval = settings.get(_REFRESH_INTERVAL)
    if interval is not None and not re.fullmatch(r"[1-9][0-9]{0,9}", str(interval)):
        raise InvalidUrlError(
            f"{redacted} sets {_REFRESH_INTERVAL}={interval}. Without a refresh, consumers never read new partitions.",
            fix=f"Remove {_REFRESH_INTERVAL}, or set it to a positive number.",
        )
