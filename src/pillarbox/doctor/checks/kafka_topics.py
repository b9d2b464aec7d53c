"""Replicas and settings of the topics."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from pillarbox.doctor.check import DoesNotApply, Seen, check, failed, hidden, passed, warned
from pillarbox.doctor.installation import Installation
from pillarbox.events.limits import DEFAULT_MAX_PAYLOAD_BYTES
from pillarbox.i18n import gettext
from pillarbox.wording import age

if TYPE_CHECKING:
    from pillarbox.brokers.kafka.topics import TopicReplication

_CLUSTER: Final = "--bootstrap-server BROKER"


@check(
    "S0-6",
    title=gettext("Kafka keeps what it acknowledged"),
    why=gettext(
        "acks=all waits only for the replicas in sync, and a topic's settings can drop events or outlast the inbox."
    ),
)
def kafka_topics(at: Installation) -> Seen:
    if at.broker != "kafka":
        raise DoesNotApply("only for Kafka")
    from pillarbox.doctor import kafka

    for name, topic in at.ask_broker(kafka.topics).items():
        if topic is None:
            create = f"kafka-topics.sh {_CLUSTER} --create --topic {name} --replication-factor 3"
            yield failed(f"this user finds no topic {name!r}", f"{create} --config min.insync.replicas=2")
            continue
        yield from _replicas(topic.replication)
        if topic.config is None:
            yield hidden(f"this user may not see the settings of {name!r}", kafka.allow("DescribeConfigs", name))
        else:
            yield from _settings(name, topic.config, at.options.inbox_keep)
    yield from at.destinations_left_out()


def _replicas(seen: TopicReplication) -> Seen:
    if seen.replication_factor == 1:
        more = f"kafka-reassign-partitions.sh {_CLUSTER} --execute --reassignment-json-file THREE_REPLICAS.json"
        yield failed(str(seen), more)
    elif seen.acknowledged_by == 1:
        yield failed(str(seen), _alter(seen.topic, "min.insync.replicas=2"))
    elif seen.fewest_in_sync < seen.replication_factor:
        judged = failed if seen.fewest_in_sync < (seen.acknowledged_by or 1) else warned
        yield judged(str(seen), f"kafka-topics.sh {_CLUSTER} --describe --under-replicated-partitions")
    else:
        yield passed(str(seen))


def _settings(name: str, config: Mapping[str, str], inbox_keep: float) -> Seen:
    if config.get(unclean := "unclean.leader.election.enable") == "true":
        yield failed(
            f"{name}: {unclean} = true, a replica that lacks events may lead", _alter(name, f"{unclean}=false")
        )
    if "compact" in config.get("cleanup.policy", ""):
        yield warned(f"{name} is compacted: only the last event of a key stays", _alter(name, "cleanup.policy=delete"))
    if not 0 <= (retention := int(config.get("retention.ms", 0))) < inbox_keep * 1000:
        text = (
            f"{name}: retention.ms = {retention}, events can come again after their marks ({age(inbox_keep)}) are gone"
        )
        yield warned(text, f"{_alter(name, f'retention.ms={inbox_keep * 500:.0f}')}  # or keep marks longer")
    if (most := int(config.get("max.message.bytes", DEFAULT_MAX_PAYLOAD_BYTES))) < DEFAULT_MAX_PAYLOAD_BYTES:
        text = f"{name}: max.message.bytes = {most}, add takes {DEFAULT_MAX_PAYLOAD_BYTES} by default"
        yield warned(text, _alter(name, "max.message.bytes=1048588"))


def _alter(topic: str, setting: str) -> str:
    return f"kafka-configs.sh {_CLUSTER} --alter --topic {topic} --add-config {setting}"
