"""A consumer reads other producers' messages as the specifications of SQS and CloudEvents define them."""

import json
from contextlib import closing

from pillarbox import Consumer, ConsumerSettings, Received, install
from services.waiting import wait_until
from tests.support.brokers.nats import Nats
from tests.support.brokers.sqs import Sqs


def test_a_failing_message_does_not_hold_its_tenant_on_a_standard_sqs_queue(sqs_url: str, sqlite_url: str) -> None:
    install(sqlite_url)
    with closing(Sqs(sqs_url, fifo=False)) as sqs:
        source, attempts = sqs.new_source(), []
        settings = ConsumerSettings(competing=True)
        consumer = Consumer("reports", database=sqlite_url, broker=sqs_url, sources=[source], settings=settings)

        @consumer.on("report.requested")
        def build(event: Received) -> None:
            attempts.append((event.key, event.payload["number"]))
            if event.payload["number"] == 0:
                raise ValueError("this report cannot be built")

        def send(number: int) -> None:
            sqs.queues.sqs.send_message(
                QueueUrl=sqs.queues.url_of(source),
                MessageBody=json.dumps({"number": number}),
                MessageAttributes={"eventType": {"DataType": "String", "StringValue": "report.requested"}},
                MessageGroupId="tenant-7",
            )

        send(0)
        with consumer.start():
            wait_until(lambda: attempts)
            send(1)
            wait_until(lambda: ("tenant-7", 1) in attempts, 10)


def test_a_cloudevent_on_nats_is_the_same_event_in_both_modes(nats_url: str, sqlite_url: str) -> None:
    install(sqlite_url)
    nats = Nats(nats_url)
    with closing(nats.streams):
        source, handled = nats.new_source(), []
        event = {"specversion": "1.0", "type": "placed", "source": "/shop", "id": "order 7%41", "partitionkey": "Zoë"}
        headers = {f"ce-{name}": value for name, value in event.items()}
        headers |= {"ce-id": "order%207%2541", "ce-partitionkey": "Zo%C3%AB", "discount": "%41"}
        nats.streams.publish(source, b'{"n": 1}', headers)
        nats.streams.publish(source, json.dumps(event | {"data": {"n": 1}}).encode())
        last = event | {"id": "8", "datacontenttype": "text/json", "data": {"n": 2}}
        nats.streams.publish(source, json.dumps(last).encode())
        consumer = Consumer("stock", database=sqlite_url, broker=nats_url, sources=[source])

        @consumer.on("placed")
        def reserve(event: Received) -> None:
            handled.append((event.key, event.payload, event.headers.get("discount")))

        with consumer.start():
            wait_until(lambda: len(handled) >= 2)

    assert handled == [("Zoë", {"n": 1}, "%41"), ("Zoë", {"n": 2}, None)]
