"""The example of the SQS guide, run unchanged against ElasticMQ."""

import sys
from pathlib import Path

import pytest

from pillarbox.brokers.sqs.client import parse_aws_url
from tests.support.docs.guides import GUIDES
from tests.support.docs.quickstart import Reader
from tests.support.servers.sqs_server import aws_client


def test_event_reaches_the_handler(sqs_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_ENDPOINT_URL", str(parse_aws_url(sqs_url).endpoint))
    example = (GUIDES / "sqs.md").read_text(encoding="utf-8").partition("\n## ")[0]
    sqs = aws_client(sqs_url, "sqs")
    try:
        with Reader(tmp_path, Path(sys.executable).parent) as reader:
            reader.follow(example)
    finally:
        for url in sqs.list_queues(QueueNamePrefix="orders").get("QueueUrls", ()):
            sqs.delete_queue(QueueUrl=url)
