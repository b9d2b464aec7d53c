"""An input far beyond the usual size gets a refusal that names the cause."""

import pytest

from pillarbox import Event, Outbox, install, sqlite_engine
from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.core.consumer.handlers.parsing import MessageParser
from pillarbox.errors import ConfigError, MalformedMessageError, NoDestinationError
from pillarbox.support.config import load_in_application

DEEP_LIST = "[" * 400_000 + "]" * 400_000


def test_a_deeply_nested_configuration_file_is_refused(tmp_path):
    file = tmp_path / "deep.toml"
    file.write_text(f"a = {DEEP_LIST}")
    with pytest.raises(ConfigError, match=r"deep\.toml .* nested too deeply"):
        load_in_application({}, file)


def test_too_many_destinations_are_refused_and_the_transaction_continues(pillarbox_outbox):
    engine = sqlite_engine("sqlite://")
    install(engine)
    with engine.begin() as connection:
        with pytest.raises(NoDestinationError, match="30,001 destinations, the limit for one event is 30,000"):
            Outbox().add(connection, Event({}, type="wide"), to=[f"t{n}" for n in range(30_001)])
        Outbox().add(connection, Event({}, type="narrow"), to="t0")

    engine.dispose()
    assert pillarbox_outbox.one().type == "narrow"


def test_a_deeply_nested_cloudevent_is_not_said_to_lack_its_type():
    body = f'{{"specversion":"1.0","source":"s","id":"1","type":"x","data":{DEEP_LIST}}}'.encode()
    with pytest.raises(MalformedMessageError, match="nested too deeply"):
        MessageParser().parse(IncomingMessage("orders", {}, body, None, None, redelivered=False))
