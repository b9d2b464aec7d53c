"""Two settings share an inbox only if that is certain, and each inbox has its own name."""

import pytest
from sqlalchemy import Engine, create_engine, event

from pillarbox.support.config import Config
from pillarbox.wiring.inboxes import InboxDatabase, identify_inboxes

URL = "postgresql+psycopg://app:hunter2@db/shop"
MASKED = "postgresql+psycopg://app:***@db/shop"


def in_schema(schema: str) -> Engine:
    return create_engine(URL, connect_args={"options": f"-c search_path={schema}"})


def with_listener() -> Engine:
    engine = create_engine(URL)
    event.listen(engine, "do_connect", lambda *_: None)
    return engine


def identify(first: object, second: object) -> list[InboxDatabase]:
    return identify_inboxes({"a": Config(database=first), "b": Config(database=second)})


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (URL, URL.replace("psycopg", "psycopg2")),
        (URL, create_engine(URL)),
        (in_schema("a"), in_schema("a")),
        (with_listener, with_listener),
    ],
)
def test_settings_that_lead_to_the_same_tables_share_an_inbox(first: object, second: object) -> None:
    (inbox,) = identify(first, second)
    assert (inbox.name, list(inbox.outboxes)) == (MASKED, ["a", "b"])


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (URL, in_schema("b")),
        (in_schema("a"), in_schema("b")),
        (with_listener(), with_listener()),
        (URL, create_engine(URL, creator=lambda: None)),
    ],
)
def test_settings_that_may_differ_are_named_after_their_outboxes(first: object, second: object) -> None:
    inboxes = identify(first, second)
    assert [inbox.name for inbox in inboxes] == [f"{MASKED} (outbox a)", f"{MASKED} (outbox b)"]
    assert inboxes[1].url == "URL"


def test_an_unnamed_engine_does_not_replace_the_inbox_of_an_outbox() -> None:
    inboxes = identify_inboxes({"a": Config(database=URL)}, [in_schema("b")])
    assert [inbox.name for inbox in inboxes] == [f"{MASKED} (outbox a)", MASKED]


def test_an_invalid_setting_is_kept_and_does_not_stop_the_others() -> None:
    assert [inbox.name for inbox in identify("not a URL", URL)] == ["outbox a", MASKED]
