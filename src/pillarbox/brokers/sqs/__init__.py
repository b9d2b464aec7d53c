"""The adapters for Amazon SQS and Amazon SNS, built on boto3."""

from dataclasses import replace

from pillarbox.brokers.registry import BrokerAdapter

ADAPTER = BrokerAdapter(
    publisher="pillarbox.brokers.sqs.publisher:SqsPublisher",
    source="pillarbox.brokers.sqs.source:SqsSource",
    subscriptions="pillarbox.brokers.sqs.subscriptions:read_subscriptions",
    client_module="boto3",
    requirement="pillarbox[sqs]",
)

# With an sns:// URL, consumers read SQS queues. Any queue may be subscribed to any topic.
SNS_ADAPTER = replace(
    ADAPTER, publisher="pillarbox.brokers.sqs.publisher:SnsPublisher", may_route=lambda destination, source: True
)
