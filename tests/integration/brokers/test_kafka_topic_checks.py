"""The check of the topics that `pillarbox debezium register` makes, which nothing repeats if it fails."""

from collections.abc import Callable

import pytest

from pillarbox.brokers.resolved import ResolvedBroker
from pillarbox.errors import BrokerMisconfiguredError
from pillarbox.ops.debezium.topics import require_usable_topics
from pillarbox_lab.proxy import FaultProxy


@pytest.mark.long
def test_the_topics_are_checked_although_connecting_takes_seconds(
    kafka_url: str, make_topic: Callable[..., str]
) -> None:
    topic = make_topic(1)
    host, port = kafka_url.removeprefix("kafka://").split(",")[0].split(":")

    with FaultProxy(host, int(port)) as proxy:
        proxy.delay(0.7)
        broker = ResolvedBroker.of(proxy.through(f"kafka://{host}:{port}"))
        with pytest.raises(BrokerMisconfiguredError, match="no topic"):  # The first topic has passed.
            require_usable_topics(broker, [topic, f"{topic}-misspelled"], "Nothing was done")
