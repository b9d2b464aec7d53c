"""Commands accept `module:attribute` instead of a URL, and then use the application's own object."""

from pathlib import Path

import pytest

from tests.support.cli.processes import Cli, Inline
from tests.support.cli.shop import Shop

APPLICATION = """
from pathlib import Path
from sqlalchemy import create_engine, make_url
from sqlalchemy.ext.asyncio import create_async_engine
from pillarbox.brokers import Confirmed, Publisher, PublisherCapabilities

engine = create_engine({database!r})
asynchronous = create_async_engine({database!r}.replace("sqlite:", "sqlite+aiosqlite:"))
url = make_url({database!r})
text = {database!r}
number = 7

def connect():
    return engine

class Webhook(Publisher):
    capabilities = PublisherCapabilities("https", False, True)

    def publish(self, messages, unordered=()):
        with Path("posted").open("a") as file:
            file.writelines(message.event_id + chr(10) for message in messages)
        return [Confirmed() for _ in messages]
"""


@pytest.fixture
def application(shop: Shop, tmp_path: Path) -> str:
    """Write the application module and return its name, which is unique so that no import is cached."""
    name = f"shop_{tmp_path.name}"
    (tmp_path / f"{name}.py").write_text(APPLICATION.format(database=shop.database), encoding="utf-8")
    return name


@pytest.mark.parametrize("attribute", ["engine", "asynchronous", "url", "text", "connect"])
def test_database_can_be_an_engine_a_url_a_string_or_a_factory(
    shop: Shop, inline: Inline, application: str, attribute: str
) -> None:
    shop.add_events(3)
    assert inline.run("status", "--database", f"{application}:{attribute}", "--json").json["waiting"] == 3


@pytest.mark.long
def test_relay_uses_the_engine_and_publisher_of_the_application(
    shop: Shop, cli: Cli, application: str, tmp_path: Path
) -> None:
    ids = shop.add_events(3)
    env = {"PILLARBOX_DATABASE": f"{application}:engine", "PILLARBOX_BROKER": f"{application}:Webhook"}
    assert cli.run("relay", "--until-empty", env=env).code == 0
    assert sorted((tmp_path / "posted").read_text().split()) == sorted(ids)


def test_missing_attribute_and_wrong_type_are_reported(inline: Inline, application: str) -> None:
    inline.run("status", "--database", f"{application}:number").assert_stderr(
        "PB-051", "is a int, not an engine or URL"
    )
    inline.run("status", "--database", f"{application}:none").assert_stderr("PB-051", "has no attribute")
