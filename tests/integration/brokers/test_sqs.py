"""The behavior that is specific to SQS: its limits, deduplication, visibility timeouts and errors."""

import json
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from pillarbox.brokers.publishing import Confirmed, Rejected, Unavailable, Unknown, Withheld
from pillarbox.brokers.sqs import publisher as sqs_publisher
from pillarbox.brokers.sqs import queues as sqs_queues
from pillarbox.brokers.sqs import source as sqs_source
from pillarbox.brokers.sqs.client import Client, RequestError
from pillarbox.brokers.sqs.queues import HeldMessages, Queue, owner_queue_name
from pillarbox.brokers.sqs.subscriptions import read_subscriptions
from pillarbox.brokers.subscriptions import Subscription
from pillarbox.errors import (
    AccessDeniedError,
    BrokerUnavailableError,
    DeliveryLimitError,
    InvalidConsumerError,
)
from pillarbox.events.destination import Topic
from pillarbox.ops.doctor import Options, examine
from pillarbox.support.config import Config
from pillarbox_lab.brokers import make_publisher, make_source, open_publisher
from pillarbox_lab.conformance.publisher_harness import count_outcomes, message, messages
from pillarbox_lab.conformance.source_harness import SourceHarness, fetch, ids, receives_nothing
from services.waiting import wait_until
from tests.support.brokers.forking import assert_refused_after_fork
from tests.support.brokers.sqs import Sqs
from tests.support.ops.doctor import DoctorHarness, evidence_text
from tests.support.servers.sqs_server import behind_proxy


@pytest.fixture
def sqs(sqs_url: str) -> Iterator[Sqs]:
    with closing(Sqs(sqs_url)) as under_test:
        yield under_test


@pytest.fixture
def harness(sqs: Sqs) -> SourceHarness:
    return SourceHarness(sqs)


def test_an_idle_consumer_sends_fewer_than_10_000_requests_a_day(
    harness: SourceHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sqs_source, "_IDLE_AFTER_SECONDS", 0.0)
    waits, request = list[int](), Client.request

    def record(client: Client, operation: str, subject: str, **parameters: Any) -> dict[str, Any]:
        waits.append(parameters.get("WaitTimeSeconds", 0))
        return request(client, operation, subject, **parameters)

    with closing(sqs_source.SqsSource(str(harness.under_test.broker), harness.consumer, [harness.source])) as source:
        source.open()
        monkeypatch.setattr(Client, "request", record)
        for _ in range(5):
            assert source.poll(0.1, 10) == []
        wait_until(lambda: waits)
        assert 86_400 / min(waits) < 10_000


class TestPublishing:
    def test_message_that_the_server_rejects_within_a_request_is_not_overtaken(
        self, sqs: Sqs, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """The publisher encodes everything that SQS is known to reject, so this test turns the encoding off."""
        encode = sqs_publisher.encode
        monkeypatch.setattr(sqs_publisher, "encode", lambda h, body: encode(h, body)._replace(body=body.decode()))
        queue = sqs.new_destination()
        sent = messages(queue, 6, keys=2)
        sent[2] = sent[2]._replace(payload=b"\0")
        with closing(open_publisher(sqs.url)) as publisher:
            outcomes = publisher.publish(sent)
        assert [*map(type, outcomes)] == [Confirmed, Confirmed, Rejected, Confirmed, Withheld, Confirmed]
        assert (outcomes[2].scope, outcomes[2].certain) == ("event", True)
        assert sorted(item.body for item in sqs.arrived(queue, 4)) == [b"0", b"1", b"3", b"5"]

    def test_only_the_invalid_message_is_rejected_if_the_server_rejects_the_whole_request(
        self, sqs: Sqs, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(sqs_publisher.SqsPublisher, "max_bytes", 2_000_000)  # as if the queue had a lower limit
        sent = messages(sqs.new_destination(), 3)
        sent[1] = sent[1]._replace(payload=b"x" * sqs.too_large)
        with closing(open_publisher(sqs.url)) as publisher:
            first, second, third = publisher.publish(sent)
        assert (first, third, second) == (Confirmed(), Confirmed(), Rejected(second.reason, certain=True))

    def test_event_that_is_published_again_after_it_was_consumed_is_delivered_again(self, sqs: Sqs) -> None:
        """`requeue` and `replay` do this. SQS would discard a message with a known deduplication ID."""
        queue = Topic(sqs.queues.make(ContentBasedDeduplication="true"))
        sent = message(queue)
        for _ in range(2):
            sqs.send([sent])
            assert [item.headers["id"] for item in sqs.arrived(queue, 1)] == [sent.event_id]

    def test_other_clients_read_the_payload_and_the_event_headers_directly(self, sqs: Sqs) -> None:
        queue, headers = Topic(sqs.queues.make(fifo=False)), {f"AWS.h {n}": "\0" * n for n in range(12)}
        sqs.send([message(queue, headers=json.dumps(headers))])
        (raw,) = sqs.queues.take_raw(queue.name, 1)
        attributes = {name: value["StringValue"] for name, value in raw["MessageAttributes"].items()}
        assert (raw["Body"], attributes["eventType"], attributes["key"]) == ('{"n":1}', "thing.happened", "7")
        assert json.loads(attributes["packedHeaders"]) == headers

    def test_large_messages_are_split_over_several_requests(self, sqs: Sqs) -> None:
        sent = [item._replace(payload=b"x" * 400_000) for item in messages(sqs.new_destination(), 3)]
        with closing(open_publisher(sqs.url)) as publisher:
            assert count_outcomes(publisher.publish(sent)) == {"Confirmed": 3}

    def test_client_is_not_used_across_a_fork(self, sqs: Sqs) -> None:
        assert_refused_after_fork(open_publisher(sqs.url), sqs.new_destination())


class ErrorServer(ThreadingHTTPServer):
    """Responds with an AWS error, because neither ElasticMQ nor moto throttles or lets credentials expire."""

    error = (400, "")
    access_keys: list[str]


class ErrorHandler(BaseHTTPRequestHandler):
    server: ErrorServer

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        status, code = self.server.error
        document = {"__type": f"com.amazonaws.sqs#{code}", "message": "the server's text"}
        if self.headers["X-Amz-Target"].endswith("GetQueueUrl") and status != 403:
            status, document = 200, {"QueueUrl": "http://127.0.0.1/1/orders"}
        else:
            self.server.access_keys.append(self.headers["Authorization"].partition("Credential=")[2].partition("/")[0])
        self.send_response(status)
        self.end_headers()
        self.wfile.write(json.dumps(document).encode())

    def log_message(self, *_: Any) -> None: ...


@contextmanager
def failing_aws(status: int, code: str) -> Iterator[tuple[str, list[str]]]:
    """Yield a broker URL, and a list that gets the access key of each failed request."""
    with ErrorServer(("127.0.0.1", 0), ErrorHandler) as server:
        server.error, server.access_keys = (status, code), []
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        yield f"sqs://us-east-1?endpoint=http://127.0.0.1:{server.server_port}", server.access_keys
        server.shutdown()


@pytest.mark.usefixtures("aws_credentials")
class TestErrors:
    @pytest.mark.parametrize(
        ("status", "code", "expected"),
        [
            (400, "RequestThrottled", Unavailable("", scope="destination", certain=True)),
            (400, "KmsAccessDenied", Rejected("", scope="destination", certain=True, cause="access-denied")),
            (403, "ExpiredToken", Unavailable("", cause="access-denied")),
            (503, "ServiceUnavailable", Unknown("")),
        ],
    )
    def test_error_does_not_count_as_an_attempt_and_boto3_does_not_repeat_the_request(
        self, status: int, code: str, expected: Any
    ) -> None:
        with failing_aws(status, code) as (url, requests), closing(make_publisher(url)) as publisher:
            (outcome,) = publisher.publish([message(Topic("orders"))])
        assert (type(outcome), replace(outcome, reason="")) == (type(expected), expected)
        assert "the server's text" in outcome.reason
        assert len(requests) == 1

    def test_destination_that_aws_calls_invalid_does_not_dead_letter_its_events(self) -> None:
        with failing_aws(403, "InvalidParameterValue") as (url, _), closing(make_publisher(url)) as publisher:
            (outcome,) = publisher.publish([message(Topic("orders"))])  # With the status 403, the lookup fails.
        assert outcome == Rejected(outcome.reason, scope="destination", certain=True, cause="destination-missing")

    def test_credentials_file_is_read_again_after_the_credentials_were_refused(
        self, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
    ) -> None:
        monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(file := tmp_path / "credentials"))
        with failing_aws(403, "ExpiredToken") as (url, keys), closing(make_publisher(f"{url}&profile=p")) as publisher:
            with pytest.raises(AccessDeniedError, match=r"profile \(p\) could not be found"):
                publisher.open()
            for key in ("OLD", "NEW"):
                file.write_text(f"[p]\naws_access_key_id={key}\naws_secret_access_key=x\n")
                with pytest.raises(AccessDeniedError, match="ExpiredToken"):
                    publisher.open()
        assert keys == ["OLD", "NEW"]


class TestConsuming:
    def test_failed_deletion_does_not_block_its_key_until_the_visibility_timeout_ends(
        self, harness: SourceHarness, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        request, failures = Client.request, [RequestError("unknown", "InternalError")] * 2

        def fail_two_deletions(client: Client, operation: str, subject: str, **parameters: Any) -> dict[str, Any]:
            if operation == "delete_message_batch" and failures:
                raise failures.pop()
            return request(client, operation, subject, **parameters)

        monkeypatch.setattr(Client, "request", fail_two_deletions)
        harness.send(harness.message(1, key="a"))
        with harness.member(visibility_timeout=3_600) as member:
            with pytest.raises(BrokerUnavailableError, match="InternalError"):
                member.acknowledge(fetch(member, 1))
            sent = harness.send(harness.message(2, key="a"))
            assert ids(fetch(member, 1)) == sent

    def test_no_long_poll_starts_while_the_process_blocks_a_fifo_group(
        self, harness: SourceHarness, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """On AWS, the group's next message would wait for the end of that poll. ElasticMQ ends the poll early."""
        receive, waits = HeldMessages.receive, list[int]()

        def record_wait(held: HeldMessages, queue: Queue, wait: int) -> Any:
            waits.extend([wait] if queue.name == harness.source and held.holds(queue) else [])
            return receive(held, queue, wait)

        monkeypatch.setattr(HeldMessages, "receive", record_wait)
        sent = harness.send(harness.message(1))
        with harness.member() as member:
            first = fetch(member, 1)
            sent += harness.send(harness.message(2))
            wait_until(lambda: not member.poll(0.05, 10) and waits)
            member.acknowledge(first)
            assert ids(first + fetch(member, 1)) == sent
        assert set(waits) == {0}

    @pytest.mark.long
    def test_messages_stay_hidden_for_longer_than_the_visibility_timeout_without_polling(
        self, harness: SourceHarness
    ) -> None:
        """One message is with a slow handler, and the others are prefetched."""
        sent = harness.send(*[harness.message(n, key=f"k{n}") for n in range(3)])
        with harness.member(visibility_timeout=6) as slow:
            received = fetch(slow, 1)
            with harness.member() as other:
                assert receives_nothing(other, 9)
            received += fetch(slow, 2)
            assert ids(received) == sent
            assert all(slow.owns(incoming) and not incoming.redelivered for incoming in received)
            slow.acknowledge(received)

    @pytest.mark.long
    def test_another_process_takes_over_in_order_while_the_first_cannot_reach_sqs(
        self, sqs: Sqs, harness: SourceHarness
    ) -> None:
        sent = harness.send(*[harness.message(n) for n in range(3)])
        options = {"visibility_timeout": 4, "timeout": 5}
        with (
            behind_proxy(sqs.url) as (proxy, url),
            closing(make_source(url, harness.consumer, [harness.source], options)) as first,
        ):
            first.open()
            lost = fetch(first, 3)
            proxy.stop_listening()
            with harness.member() as second:
                received = fetch(second, 3)
                assert (ids(received), received[0].redelivered) == (sent, True)
                assert not any(map(first.owns, lost))
                second.acknowledge(received)
            with pytest.raises(BrokerUnavailableError):
                first.acknowledge(lost)
            wait_until(lambda: not first.poll(0.05, 1) and first.outage_reason)
            proxy.heal()
            later = harness.send(harness.message(3))
            assert ids(fetch(first, 1, within=60)) == later
            wait_until(lambda: not first.outage_reason)

    def test_waiting_messages_count_as_lag(self, sqs: Sqs, harness: SourceHarness) -> None:
        sent = harness.send(harness.message())
        destinations, consumers = [Topic(harness.source), Topic("missing")], [(harness.consumer, harness.source)]
        report = read_subscriptions(sqs.url, destinations, consumers, timeout=60)
        queue = Subscription("", harness.source, None, 1, None, [harness.source], retention=4 * 86_400)
        assert report == ([queue], [harness.source], "")
        with harness.member() as member:
            assert ids(fetch(member, 1)) == sent

    def test_message_of_another_producer_keeps_its_attributes_and_is_ordered_by_its_group(
        self, sqs: Sqs, harness: SourceHarness
    ) -> None:
        attributes = {f"a{n}": "x" for n in range(7)} | {"packedHeaders": "[", "bodyEncoding": "base64"}
        sqs.queues.send(harness.source, "not base64!", group="g-1", id=b"\xff", **attributes)
        with harness.member() as member:
            (incoming,) = fetch(member, 1)
        assert (incoming.key, incoming.body, incoming.headers) == ("g-1", b"not base64!", attributes | {"id": "\udcff"})


class TestOneConsumerPerQueue:
    def test_second_consumer_is_refused_until_the_queue_is_handed_over(self, sqs: Sqs, harness: SourceHarness) -> None:
        sent = harness.send(harness.message())
        with harness.member("stock") as member:
            assert ids(fetch(member, 1)) == sent
        with pytest.raises(InvalidConsumerError, match="belongs to the consumer 'stock'") as raised, harness.member():
            pass

        *_, url, _, tag = str(raised.value).split("`")[1].split()
        sqs.queues.sqs.tag_queue(QueueUrl=url, Tags=dict([tag.split("=")]))
        with harness.member() as member:
            assert ids(fetch(member, 1)) == sent
        with pytest.raises(InvalidConsumerError), harness.member("stock"):
            pass

    def test_only_one_of_two_consumers_that_both_find_no_owner_queue_starts(
        self, harness: SourceHarness, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        find_queue = sqs_queues.find_queue

        def start_the_other_consumer_after_the_lookup(*arguments: Any) -> Queue | None:
            found = find_queue(*arguments)
            monkeypatch.setattr(sqs_queues, "find_queue", find_queue)
            with harness.member("billing"):
                return found

        monkeypatch.setattr(sqs_queues, "find_queue", start_the_other_consumer_after_the_lookup)
        with pytest.raises(InvalidConsumerError, match="belongs to the consumer 'billing'"), harness.member("stock"):
            pass

    def test_consumer_waits_until_its_new_owner_queue_and_the_tag_are_visible(
        self, harness: SourceHarness, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """AWS needs a moment to make a new queue usable. ElasticMQ does not."""
        request, delays = Client.request, ["no tags", "no queue"]

        def request_with_delay(client: Client, operation: str, subject: str, **parameters: Any) -> dict[str, Any]:
            if operation != "list_queue_tags" or not delays:
                return request(client, operation, subject, **parameters)
            if delays.pop() == "no queue":
                raise RequestError("missing", "The specified queue does not exist.")
            return {}

        monkeypatch.setattr(Client, "request", request_with_delay)
        monkeypatch.setattr(sqs_queues, "_TAG_DELAYS", (0.0, 0.0))
        with harness.member():
            assert not delays

    def test_owner_queue_without_the_tag_is_refused(
        self, sqs: Sqs, harness: SourceHarness, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(sqs_queues, "_TAG_DELAYS", (0.0,))
        sqs.queues.make(owner_queue_name(harness.source))
        with pytest.raises(InvalidConsumerError, match="names no consumer"), harness.member():
            pass


def test_doctor_warns_if_messages_outlast_their_inbox_records(sqs: Sqs, sqlite_url: str) -> None:
    doctor, queue = DoctorHarness(sqlite_url), sqs.queues.make()
    doctor.settings["broker"] = sqs.url
    doctor.assert_verdict("sqs-queues", "pass", destinations=[queue], within=30)
    doctor.assert_verdict("sqs-queues", "warn", "outlast", destinations=[queue], inbox_retention=86_400, within=30)
    doctor.engine.dispose()


def test_doctor_needs_only_the_documented_iam_actions(sqs: Sqs, sqlite_url: str) -> None:
    doctor, queue = DoctorHarness(sqlite_url), sqs.queues.make()
    doctor.order(1, to=queue)
    with patch.object(Client, "request", autospec=True, side_effect=Client.request) as request:
        examine(Config(database=sqlite_url, broker=sqs.url), Options())
    doctor.engine.dispose()
    assert {call.args[1] for call in request.call_args_list} == {"get_queue_url", "get_queue_attributes"}


def test_low_receive_limit_and_a_missing_queue_are_errors(sqs: Sqs, sqlite_url: str) -> None:
    target = sqs.queues.attributes(sqs.queues.make(fifo=False))["QueueArn"]
    policy = json.dumps({"deadLetterTargetArn": target, "maxReceiveCount": 3})
    risky, safe = sqs.queues.make(fifo=False, RedrivePolicy=policy), sqs.queues.make()
    with closing(make_source(sqs.url, "stock", [risky], {})) as source, pytest.raises(DeliveryLimitError, match="= 3"):
        source.open()

    doctor = DoctorHarness(sqlite_url)
    doctor.settings["broker"] = sqs.url
    doctor.assert_verdict("sqs-queues", "pass", "FIFO queue", destinations=[safe], within=30)
    doctor.assert_verdict("sqs-queues", "fail", "does not exist", destinations=["missing"], within=30)
    result = doctor.assert_verdict("sqs-queues", "fail", "maxReceiveCount = 3", destinations=[risky], within=30)
    assert "standard queue" in evidence_text(result)
    doctor.engine.dispose()
