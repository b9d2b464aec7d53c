"""The registry's URL, the meaning of its errors, and the limits on lookups."""

import threading
from collections.abc import Iterator
from typing import Any

import pytest

from pillarbox.config import load
from pillarbox.errors import InvalidUrlError, SchemaRegistryUnavailableError, SchemaRejectedError
from pillarbox.schemas import lookups
from pillarbox.schemas.payloads import add_schema_id
from pillarbox.schemas.registry import SchemaRegistry
from tests.deadlines import FOREVER
from tests.schemas import OrderCreated, SmallRegistry, needs_registry_client, small_registry
from tests.unit.schemas.test_codecs import encode

pytestmark = needs_registry_client


@pytest.fixture(autouse=True)
def _wait_for_every_lookup(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("WAIT_SECONDS", "WAIT_SECONDS_IN_OUTAGE", "ERROR_SECONDS"):
        monkeypatch.setattr(lookups, name, FOREVER)


@pytest.fixture
def server() -> Iterator[SmallRegistry]:
    with small_registry() as server:
        yield server


@pytest.mark.parametrize(
    ("answer", "in_relay", "in_consumer"),
    [
        ((401, 401), "PB-190.*denied access", "PB-190.*denied access"),
        ((503, 50003), "PB-190.*unavailable", "PB-190.*unavailable"),
        ((404, 404), "PB-190.*unavailable", "PB-190.*unavailable"),  # a proxy, or a wrong path
        ((404, 40403), "PB-190.*does not have this version", "PB-191.*schema ID 7"),
        ((409, 409), "PB-191.*'order.created'", "PB-190"),
        ((422, 42205), "PB-190", "PB-190"),  # read-only mode
    ],
)
def test_only_a_clear_answer_about_the_schema_counts_as_an_attempt(
    server: SmallRegistry, answer: tuple[int, int], in_relay: str, in_consumer: str
) -> None:
    server.error = answer
    registry = SchemaRegistry(server.url.replace("//", "//app:s3%2Fcret@") + "?timeout=60")
    errors = (SchemaRegistryUnavailableError, SchemaRejectedError)
    with pytest.raises(errors, match=in_relay) as raised:
        add_schema_id(encode(OrderCreated(1)), registry)
    assert "the registry's own message" in str(raised.value)
    assert "s3" not in str(raised.value)
    with pytest.raises(errors, match=in_consumer):
        registry.get_schema(b"\0\0\0\0\7\2")
    assert [authorization for _, authorization in server.requests] == ["Basic YXBwOnMzL2NyZXQ="] * 2


@pytest.mark.parametrize(
    "url",
    [
        "app:s3cret@registry",
        "http://app:s3cret/x@registry",
        "http://app:s3cret@registry?timeout=0",
        "http://app:s3cret@registry?auto.register.schemas=no",
        "http://app:s3cret@registry?timeuot=1",
    ],
)
def test_an_invalid_url_is_reported_without_its_password(url: str) -> None:
    with pytest.raises(InvalidUrlError) as raised:
        SchemaRegistry(url)
    assert "s3cret" not in str(raised.value)
    assert "s3cret" not in str(load({}, {"PILLARBOX_SCHEMA_REGISTRY": url}).settings())


def test_random_schema_ids_cause_a_limited_number_of_lookups() -> None:
    cache, calls = lookups.Lookups("The registry"), []

    def look_up() -> None:
        calls.append(1)
        raise SchemaRejectedError("unknown")

    for key in [0, 0, *range(100)]:
        with pytest.raises(SchemaRejectedError if key < lookups.MAX_ERRORS else SchemaRegistryUnavailableError):
            cache.get(key, look_up)
    assert len(calls) == lookups.MAX_ERRORS


def test_the_cache_drops_its_oldest_result_when_it_is_full(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lookups, "MAX_RESULTS", 2)
    cache = lookups.Lookups("The registry")
    for key in "abc":
        cache.get(key, key.upper)
    assert [cache.find(key) for key in "abc"] == [None, "B", "C"]


def test_an_event_waits_if_the_process_cannot_start_a_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    class RefusedThread(threading.Thread):
        def start(self) -> None:
            raise RuntimeError("can't start new thread")

    cache = lookups.Lookups("The registry")
    with monkeypatch.context() as patch:
        patch.setattr(lookups, "create_thread", RefusedThread)
        with pytest.raises(SchemaRegistryUnavailableError, match="can't start new thread"):
            cache.get("a", "a".upper)
    assert cache.get("a", "a".upper) == "A"


def test_callers_do_not_wait_for_a_lookup_that_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lookups, "WAIT_SECONDS", 0.01)
    cache, release = lookups.Lookups("The registry"), threading.Event()
    second_lookup: Any = None  # It would fail if it were called.
    for key, look_up in (("a", release.wait), ("b", second_lookup)):
        with pytest.raises(SchemaRegistryUnavailableError, match="has not answered"):
            cache.get(key, look_up)
    release.set()
