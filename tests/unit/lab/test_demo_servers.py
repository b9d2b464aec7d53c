"""The demo's temporary broker destination."""

from pillarbox_lab.demo.servers import demo_broker


def test_each_run_has_its_own_consumer_name() -> None:
    """On Kafka, two consumers with the same name would share the partitions and miss each other's events."""
    with demo_broker(None) as first, demo_broker(None) as second:
        assert first.consumer != second.consumer
