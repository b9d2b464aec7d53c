"""`pillarbox asyncapi` writes a valid document, and real messages match it."""

import json
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from jsonschema import Draft7Validator

from pillarbox import event_type
from pillarbox.brokers.resolved import ResolvedBroker
from pillarbox.errors import DuplicateEventTypeError, SerializationError
from pillarbox.ops.asyncapi import build_document
from pillarbox_lab.conformance.source_harness import SourceHarness, fetch
from services.cache import kept
from services.layout import Layout
from tests.support.brokers.raw_messages import broker as broker
from tests.support.cli.processes import Cli, Finished, Inline, environment
from tests.support.frameworks.django_example import Project

PARSER = "@asyncapi/parser@3.6.6"
PARSE = """
const { Parser } = require("@asyncapi/parser");
new Parser().parse(require("fs").readFileSync(0, "utf8")).then(({ document, diagnostics }) => {
  const problems = diagnostics.filter((diagnostic) => diagnostic.severity < 2); // errors and warnings
  console.log(JSON.stringify({ operations: document?.operations().length, problems }));
});
"""
UNREACHABLE = {"TOPIC": "orders"}


def describe_shop(cli: Cli, env: dict[str, str]) -> Finished:
    shutil.copy(Path(__file__).with_name("asyncapi_shop.py"), cli.folder / "shop.py")
    result = cli.run("--app", "shop:pillarbox", "asyncapi", env=env)
    assert result.code == 0, result.err
    return result


def find_matches(document: Any, channel: str, headers: dict[str, str], payload: object) -> list[str]:
    """Return the keys of the channel's sent messages that a real message is valid against."""

    def is_valid(schema: Any, value: object) -> bool:
        return bool(Draft7Validator({"allOf": [schema], "components": document["components"]}).is_valid(value))

    keys = [reference["$ref"].rpartition("/")[2] for reference in document["operations"][f"send.{channel}"]["messages"]]
    messages = document["components"]["messages"]
    return [
        key
        for key in keys
        if is_valid(messages[key]["headers"], headers) and is_valid(messages[key]["payload"], payload)
    ]


@pytest.mark.long
def test_the_document_lists_destinations_and_says_what_is_missing(cli: Cli) -> None:
    result = describe_shop(cli, UNREACHABLE | {"BROKER": "amqp://shop:hidden@rabbit.invalid"})
    result.assert_stderr("'contract.unrouted' has no route", "'x' has no payload schema")
    assert "hidden" not in result.out
    channels, messages = result.json["channels"], result.json["components"]["messages"]
    assert [*channels["orders.contract.placed"]["messages"]] == ["contract.placed.v1", "contract.placed.v2"]
    assert (channels["scales.eu"]["address"], channels["scales.eu"]["bindings"]["amqp"]["exchange"]) == (
        "eu",
        {"name": "scales"},
    )
    assert [messages[key]["name"] for key in channels["scales.eu"]["messages"]] == ["contract/已称重"]
    received = {messages[key]["name"] for key in channels["stock.orders"]["messages"]}
    assert received == {"contract.placed", "payment.received"}
    assert result.json["operations"]["receive.stock.stock.orders"]["action"] == "receive"
    assert "contract.unrouted.v1" in messages


@pytest.mark.long
@pytest.mark.parametrize(
    ("broker", "options"),
    [("rabbitmq", ""), pytest.param("kafka", "?cloudevents.source=/shop", marks=pytest.mark.long)],
    indirect=["broker"],
)
def test_each_published_message_matches_exactly_one_description(cli: Cli, broker: Any, options: str) -> None:
    harness = SourceHarness(broker)
    env = {"TOPIC": harness.source, "BROKER": broker.broker + options}
    document = describe_shop(cli, env).json
    subprocess.run([sys.executable, "shop.py"], cwd=cli.folder, env=environment(env), check=True, timeout=60)
    assert cli.run("--app", "shop:pillarbox", "relay", "--until-empty", env=env).code == 0
    with harness.member() as member:
        messages = fetch(member, 3)
    channels = {channel["address"]: key for key, channel in document["channels"].items()}
    # On RabbitMQ, the address is the routing key.
    sent = [
        (harness.source if options else each.origin.partition("/")[2], each.headers, each.body) for each in messages
    ]
    for address, headers, body in sent:
        payload = json.loads(body)
        assert len(find_matches(document, channels[address], headers, payload)) == 1
        for field in payload:
            assert not find_matches(document, channels[address], headers, payload | {field: [True, True]}), field


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("url", ["amqp://rabbit", "kafka://kafka?cloudevents.source=/shop", "nats://nats"])
def test_the_official_parser_accepts_the_document(cli: Cli, url: str) -> None:
    def install(folder: Path) -> None:
        command = ["npm", "install", "--ignore-scripts", "--no-audit", "--prefix", str(folder), PARSER]
        subprocess.run(command, check=True, timeout=600)

    folder = kept(Layout.of_checkout().cache / PARSER.replace("/", "-"), install)
    result = describe_shop(cli, UNREACHABLE | {"BROKER": url})
    output = subprocess.check_output(["node", "-e", PARSE], input=result.out, cwd=folder, text=True, timeout=120)
    assert json.loads(output) == {"operations": len(result.json["operations"]), "problems": []}, output


@pytest.mark.long
def test_a_django_project_is_described(tmp_path: Path) -> None:
    output = Project(tmp_path, "sqlite:///shop.db").manage("pillarbox", "asyncapi", "--json")
    document = json.loads(output.splitlines()[0])  # The other lines are from stderr.
    for operation in ("send.orders", "receive.stock.orders"):
        assert document["operations"][operation]["messages"] == [{"$ref": "#/channels/orders/messages/order.placed.v1"}]


def test_PB_051_the_command_needs_an_application(inline: Inline) -> None:
    inline.run("asyncapi").assert_stderr("PB-051", "--app")


def test_an_ambiguous_class_and_a_class_without_a_schema_are_named() -> None:
    first, second = (event_type("contract.twice")(type(name, (), {})) for name in ("First", "Second"))
    with pytest.raises(DuplicateEventTypeError, match=r"First.*Second"):
        build_document("Shop", "1", ResolvedBroker(), {"contract.twice": "orders"}, [], [first, second])
    with pytest.raises(SerializationError, match=r"Second.*has no JSON Schema"):
        build_document("Shop", "1", ResolvedBroker(), {second: "orders"}, [], [first, second])
