"""A release that moves or renames a handler does not start until it would neither repeat nor skip events."""

from __future__ import annotations

import re
import shlex
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import create_engine, func, select, text

from pillarbox import Consumer, Event, FailurePolicy, Pillarbox, Received, RetryPolicy
from pillarbox.core.consumer.startup import moved_handlers
from pillarbox.core.inbox.sql import handler_records, pauses
from pillarbox.db.schema import inbox_event, inbox_event_type, inbox_hold, inbox_parked
from pillarbox.errors import HandlerMovedError
from services.waiting import wait_until
from tests.support.cli.processes import Finished, Inline


class Shop:
    """An application whose handlers list their events. At first, those in ``broken`` fail from the fifth event on."""

    def __init__(self, url: str, inline: Inline) -> None:
        self.url = url
        self.inline = inline
        self.engine = create_engine(url)
        self.handled = defaultdict[str, list[int]](list)
        self.broken = {"points"}
        self.uses_effects = False
        self.consumers: dict[str, Consumer] = {}
        self.box = Pillarbox(self.engine, broker="database", run_relay=True)
        self.box.install()

    def add(self, *numbers: int, event_type: str = "placed", to: str = "orders") -> None:
        with self.engine.begin() as connection:
            self.box.add_all(connection, [Event(n, type=event_type, key=str(n)) for n in numbers], to=to)
        assert self.run("relay", "--until-empty", "--broker", "database").code == 0

    def deploy(
        self,
        *,
        atomic: bool = True,
        start_at: Any = "earliest",
        ignored: dict[str, list[str]] | None = None,
        topics: dict[str, list[str]] | None = None,
        **consumers: list[str],
    ) -> None:
        """Define the consumers of a release, with the full names of their handlers, as a new process would.

        A handler gets the type `placed`, unless it has others, as in `points:placed,paid`. ``topics`` and ``ignored``
        are by consumer. The default topic is `orders`.
        """
        moved_handlers._declared.clear()  # noqa: SLF001
        moved_handlers._started.clear()  # noqa: SLF001
        self.consumers = {}
        for name, handlers in consumers.items():
            failures = FailurePolicy(retry=RetryPolicy(base=600, cap=600))
            sources = (topics or {}).get(name, ["orders"])
            consumer = Consumer(
                name, database=self.engine, broker="database", sources=sources, start_at=start_at, failures=failures
            )
            for entry in handlers:
                handler, _, own_types = entry.partition(":")
                for event_type in own_types.split(",") if own_types else ["placed"]:
                    consumer.on(event_type, atomic=atomic)(self._make_handler(consumer, handler))
            for event_type in (ignored or {}).get(name, []):
                consumer.ignore(event_type)
            self.consumers[name] = consumer

    def _make_handler(self, consumer: Consumer, name: str) -> Callable[[Received], None]:
        module, _, function = name.rpartition(".")
        work = function.removesuffix("_renamed")

        def handle(event: Received) -> None:
            if self.uses_effects:
                consumer.effects.call(event, work, str)
            if work in self.broken and event.payload >= 4:
                raise ConnectionError
            self.handled[work].append(event.payload)

        handle.__module__, handle.__qualname__ = module or "shop", function
        return handle

    def work_until(self, condition: Callable[[], object]) -> None:
        with ExitStack() as stack:
            for consumer in self.consumers.values():
                stack.enter_context(consumer.start())
            wait_until(condition)

    def fail_two_events(self, *handlers: str, atomic: bool = True) -> None:
        self.add(*range(6))
        self.deploy(stock=list(handlers), atomic=atomic)
        self.work_until(lambda: self.count(inbox_parked) == 2 and len(self.handled["points"]) == 4)
        self.broken.clear()

    def finish(self, count: int) -> None:
        """Retry now, and check that `points` gets each of the events once."""
        with self.engine.begin() as connection:
            connection.execute(inbox_hold.update().values(due_at=inbox_hold.c.since))
        self.work_until(lambda: len(self.handled["points"]) >= count and not self.count(inbox_hold))
        assert sorted(self.handled["points"]) == list(range(count))

    def refused(self, consumer: str) -> list[str]:
        """Check that the consumer does not start, and return the arguments of the command in its error."""
        with pytest.raises(HandlerMovedError, match="--without-records") as refusal, self.consumers[consumer].start():
            pass
        return shlex.split(re.findall("`pillarbox (move-handlers .*?)`", refusal.value.fix)[0])

    def run(self, *arguments: str) -> Finished:
        return self.inline.run(*arguments, "--database", self.url)

    def count(self, table: Any) -> int:
        with self.engine.connect() as connection:
            return connection.execute(select(func.count()).select_from(table)).scalar_one()


@pytest.fixture
def shop(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: Any, capsys: Any) -> Iterator[Shop]:
    inline = Inline(tmp_path, monkeypatch, capsys)
    shop = Shop(request.getfixturevalue(getattr(request, "param", "sqlite_url")), inline)
    yield shop
    shop.engine.dispose()


@pytest.mark.matrix("once")
@pytest.mark.parametrize(
    ("shop", "start_at", "name"),
    [("postgres_url", "earliest", "points"), ("mysql_url", "latest", "loyalty.points")],
    indirect=["shop"],
)
def test_a_handler_that_gets_its_own_consumer_handles_each_event_once(shop: Shop, start_at: str, name: str) -> None:
    shop.fail_two_events("points", "reserve")
    shop.add(6)

    shop.deploy(stock=["reserve"], loyalty=[name], start_at=start_at)
    command = shop.refused("loyalty")
    assert shop.refused("stock") == command
    assert shop.run(*command).code == 0

    shop.add(7)
    shop.finish(8)
    shop.work_until(lambda: len(shop.handled["reserve"]) >= 8)
    assert sorted(shop.handled["reserve"]) == list(range(8))

    shop.deploy(stock=["points", "reserve"])
    if name == "points":
        shop.refused("stock")  # A rollback is a move too.


def test_a_renamed_consumer_takes_the_unfinished_events_along(shop: Shop) -> None:
    shop.fail_two_events("points", atomic=False)

    shop.deploy(inventory=["points"], atomic=False)
    assert shop.run(*shop.refused("inventory")).code == 0
    shop.finish(6)


@pytest.mark.long
@pytest.mark.parametrize(
    ("moved", "before", "after"),
    [
        (
            {"event_type": "paid"},
            {"stock": ["points:placed,paid"]},
            {"stock": ["points"], "split": ["points:paid"], "ignored": {"stock": ["paid"], "split": ["placed"]}},
        ),
        (
            {"to": "eu"},
            {"stock": ["points"], "topics": {"stock": ["orders", "eu"]}},
            {"stock": ["points"], "split": ["points"], "topics": {"split": ["eu"]}},
        ),
    ],
    ids=["type", "source"],
)
def test_a_handler_that_is_split_between_two_consumers_handles_each_event_once(
    shop: Shop, moved: Any, before: Any, after: Any
) -> None:
    shop.add(0, 1, 4)
    shop.add(2, 3, 5, **moved)
    shop.deploy(**before)
    shop.work_until(lambda: shop.count(inbox_parked) == 2 and len(shop.handled["points"]) == 4)
    shop.broken.clear()

    shop.deploy(**after)
    assert shop.run(*shop.refused("split")).code == 0

    assert shop.count(inbox_parked) == 2
    shop.add(6)
    shop.finish(7)


def test_a_type_that_a_handler_dropped_earlier_does_not_make_a_renamed_consumer_repeat_events(shop: Shop) -> None:
    shop.broken.clear()
    for number, (handler, ignored) in enumerate((("points:placed,paid", []), ("points", ["paid"]))):
        shop.add(number)
        shop.deploy(stock=[handler], ignored={"stock": ignored})
        shop.finish(number + 1)

    shop.deploy(inventory=["points"])
    assert shop.run(*shop.refused("inventory")).code == 0
    shop.add(2)
    shop.finish(3)


def test_a_handler_does_not_take_along_the_parked_events_of_a_type_that_it_has_dropped(shop: Shop) -> None:
    shop.broken = {"mail"}
    shop.add(0)
    shop.deploy(stock=["points:placed,paid", "mail:paid"])
    shop.work_until(lambda: shop.count(inbox_event) == 1)
    shop.add(5, event_type="paid")
    shop.deploy(stock=["points", "mail:paid"])
    shop.work_until(lambda: shop.count(inbox_parked) == 1)

    shop.deploy(stock=["mail:paid"], loyalty=["points"], ignored={"stock": ["placed"], "loyalty": ["paid"]})
    assert shop.run(*shop.refused("loyalty")).code == 0
    assert shop.count(inbox_parked) == 1


@pytest.mark.long
@pytest.mark.parametrize("options", [[], ["--without-records"]], ids=["with records", "without records"])
def test_the_new_consumer_can_ignore_a_type_that_its_handler_dropped_before_the_move(
    shop: Shop, options: list[str]
) -> None:
    shop.broken.clear()
    for number, handler in enumerate(("points:placed,paid", "points")):
        shop.add(number)
        shop.deploy(stock=[handler, "mail:placed,paid"])
        shop.finish(number + 1)

    shop.deploy(stock=["mail:placed,paid"], loyalty=["points"], ignored={"loyalty": ["pai*"]})
    assert shop.run(*shop.refused("loyalty"), *options).code == 0
    shop.add(2, event_type="paid")
    shop.add(2)  # It has the same key, so it would wait behind a parked event.
    shop.work_until(lambda: 2 in shop.handled["points"] or shop.count(inbox_parked))

    assert (shop.handled["points"].count(2), shop.count(inbox_parked)) == (1, 0)


def test_an_older_process_of_the_new_consumer_does_not_ignore_the_moved_type(shop: Shop) -> None:
    shop.broken.clear()
    shop.add(0)
    shop.deploy(stock=["points", "reserve"])
    shop.finish(1)
    assert shop.run("move-handlers", "stock", "loyalty", "shop.points", "--reason", "merged").code == 0

    shop.add(1)
    shop.deploy(loyalty=["mail:paid"], ignored={"loyalty": ["pl*"]})
    shop.work_until(lambda: shop.count(inbox_parked) == 1)
    shop.deploy(loyalty=["mail:paid", "points"])
    shop.finish(2)


def test_a_handler_does_not_move_together_with_one_that_has_missed_events(shop: Shop) -> None:
    shop.broken.clear()
    for number, handlers in enumerate((["points", "mail"], ["points"])):
        shop.add(number)
        shop.deploy(stock=handlers)
        shop.finish(number + 1)

    shop.deploy(inventory=["points", "mail"])
    shop.run(*shop.refused("inventory")).assert_stderr("without shop.mail", "--without-records")
    assert shop.run("move-handlers", "stock", "inventory", "shop.points", "--reason", "renamed").code == 0
    shop.add(2)
    shop.finish(3)


def test_a_removed_handler_makes_up_for_missed_events_although_its_other_type_waited(shop: Shop) -> None:
    shop.broken.clear()
    for number, handlers in enumerate((["reserve", "points:placed,paid"], ["reserve"])):
        shop.add(number)
        shop.deploy(stock=handlers)
        shop.work_until(lambda: shop.count(inbox_event) == number + 1)  # noqa: B023

    shop.deploy(stock=["reserve"], loyalty=["points:placed,paid"])
    assert shop.run(*shop.refused("loyalty")).code == 7
    shop.finish(2)


def test_the_suggested_commands_leave_a_handler_the_type_that_stays(shop: Shop) -> None:
    shop.broken.clear()
    shop.add(0)
    shop.deploy(stock=["mail", "points:placed,paid"])
    shop.finish(1)

    shop.deploy(stock=["points"], split=["mail", "points:paid"])
    assert shop.run(*shop.refused("split")).code == 0
    assert shop.run(*shop.refused("split"), "--caught-up").code == 0

    shop.add(1)
    shop.finish(2)
    shop.work_until(lambda: len(shop.handled["mail"]) >= 2)
    assert sorted(shop.handled["mail"]) == [0, 1]


def test_a_move_in_two_commands_is_not_suggested_while_the_second_would_be_refused(shop: Shop) -> None:
    before, after = {"stock": ["mail", "points:placed,paid"]}, {"stock": ["points"], "split": ["mail", "points:paid"]}
    shop.fail_two_events(*before["stock"])

    shop.deploy(**after)
    with pytest.raises(HandlerMovedError, match="finish its retries") as refusal, shop.consumers["split"].start():
        pass
    assert "move-handlers" not in refusal.value.fix

    shop.deploy(**before)
    shop.finish(6)
    shop.deploy(**after)
    assert shop.run(*shop.refused("split")).code == 0
    assert shop.run(*shop.refused("split"), "--caught-up").code == 0
    shop.add(6)
    shop.finish(7)


def test_a_move_in_two_commands_is_not_suggested_while_the_new_consumer_has_unfinished_events(shop: Shop) -> None:
    shop.broken = {"bill"}
    shop.add(0)
    shop.add(5, event_type="billed", to="bills")
    shop.deploy(stock=["mail", "points:placed,paid"], split=["bill:billed"], topics={"split": ["bills"]})
    shop.work_until(lambda: shop.handled["points"] and shop.handled["mail"] and shop.count(inbox_parked))

    shop.deploy(stock=["points"], split=["bill:billed", "mail", "points:paid"], topics={"split": ["bills", "orders"]})
    with pytest.raises(HandlerMovedError, match="let 'split' finish") as refusal, shop.consumers["split"].start():
        pass
    assert "move-handlers" not in refusal.value.fix


@pytest.mark.matrix("once")
@pytest.mark.parametrize(("options", "mails"), [([], 6), (["--without-records"], 10)], ids=["replaces", "repeats"])
def test_a_consumer_that_replaces_the_old_one_or_repeats_its_events_need_not_wait_for_them(
    shop: Shop, options: list[str], mails: int
) -> None:
    shop.fail_two_events("mail", "points:placed,paid")

    shop.deploy(split=["mail", "points:paid"])
    with pytest.raises(HandlerMovedError, match="you need not wait"), shop.consumers["split"].start():
        pass
    assert shop.run("move-handlers", "stock", "split", "--reason", "replaced", *options).code == 0

    shop.handled["mail"][:] = sorted(set(shop.handled["mail"]) - {4, 5})  # Their transactions were rolled back.
    with shop.engine.begin() as connection:
        connection.execute(inbox_hold.update().values(due_at=inbox_hold.c.since))
    shop.work_until(lambda: len(shop.handled["mail"]) >= mails)
    assert sorted(shop.handled["mail"]) == sorted([*range(6), *range(mails - 6)])


@pytest.mark.long
@pytest.mark.parametrize("shop", ["postgres_url"], indirect=True)
@pytest.mark.parametrize(
    ("selection", "release"),
    [([], {"inventory": ["points:placed,paid"]}), (["--type", "placed"], {"inventory": ["points"]})],
    ids=["all", "one type"],
)
def test_a_database_that_is_listed_under_two_names_is_moved_once(
    shop: Shop, selection: list[str], release: Any
) -> None:
    shop.fail_two_events("points:placed,paid")
    second_name = shop.engine.url.update_query_dict({"application_name": "other"}).render_as_string(hide_password=False)

    result = shop.run("move-handlers", "stock", "inventory", *selection, "--reason", "renamed", "--inbox", second_name)

    assert result.code == 0
    with shop.engine.connect() as connection:
        assert connection.scalar(
            text("SELECT sum(next_offset) FROM pillarbox_broker_offset WHERE consumer = 'inventory'")
        )
    shop.deploy(**release)
    shop.finish(6)


@pytest.mark.long
@pytest.mark.parametrize("shop", ["postgres_url"], indirect=True)
def test_a_removed_handler_does_not_fail_a_move_in_a_database_with_two_names(shop: Shop) -> None:
    shop.broken.clear()
    for number, handlers in enumerate((["points:placed,paid", "mail"], ["points:placed,paid"])):
        shop.add(number)
        shop.deploy(stock=handlers)
        shop.finish(number + 1)
    second_name = shop.engine.url.update_query_dict({"application_name": "other"}).render_as_string(hide_password=False)

    result = shop.run(
        "move-handlers", "stock", "inventory", "--type", "placed", "--reason", "split", "--inbox", second_name
    )

    assert result.code == 0
    shop.deploy(inventory=["points"])
    shop.add(2)
    shop.finish(3)


def test_a_renamed_consumer_stays_paused(shop: Shop) -> None:
    shop.fail_two_events("points")
    assert shop.run("pause", "stock", "--reason", "bad release").code == 0

    shop.deploy(inventory=["points"])
    assert "pillarbox resume" in " ".join(shop.run(*shop.refused("inventory")).out.split())

    with shop.engine.connect() as connection:
        assert pauses.read_open(connection)["inventory"].reason == "bad release"
    assert shop.run("resume", "inventory").code == 0
    shop.finish(6)


@pytest.mark.long
def test_a_move_that_one_database_refuses_changes_no_other(shop: Shop, tmp_path: Path) -> None:
    other = Shop(f"sqlite:///{tmp_path / 'other.db'}", shop.inline)
    for tenant in (shop, other):
        tenant.fail_two_events("points", "reserve")
    command = ("move-handlers", "stock", "loyalty", "shop.points", "--reason", "split")

    with other.consumers["stock"].start():
        other.add(6)
        wait_until(lambda: 6 in other.handled["reserve"])
        shop.run(*command, "--inbox", other.url).assert_stderr("still running")
    with shop.engine.connect() as connection:
        assert not handler_records.has_events(connection, "loyalty")

    assert shop.run(*command).code == 0  # as if the command had been killed after its first database
    assert shop.run(*command, "--inbox", other.url).code == 0
    for tenant, count in ((shop, 6), (other, 7)):
        tenant.deploy(stock=["reserve"], loyalty=["points"])
        tenant.finish(count)
    other.engine.dispose()


def test_consumers_with_the_same_handler_start_one_by_one_after_an_upgrade(shop: Shop) -> None:
    shop.add(0)
    shop.deploy(eu=["points"], us=["points"])
    shop.work_until(lambda: len(shop.handled["points"]) == 2 and shop.count(inbox_event) == 2)
    with shop.engine.begin() as connection:
        connection.execute(inbox_event_type.update().values(handlers=None))

    for name in ("eu", "us"):
        shop.deploy(**{name: ["points"]})
        shop.work_until(lambda: True)


def test_a_consumer_without_recorded_handlers_can_be_renamed(shop: Shop) -> None:
    shop.fail_two_events("points")
    with shop.engine.begin() as connection:
        connection.execute(inbox_event_type.update().values(handlers=None))  # as after an upgrade

    assert shop.run("move-handlers", "stock", "inventory", "--reason", "renamed").code == 0
    shop.deploy(inventory=["points"])
    shop.finish(6)


def test_an_intended_repeat_can_start(shop: Shop) -> None:
    shop.fail_two_events("points")

    shop.deploy(inventory=["points"])
    assert shop.run(*shop.refused("inventory"), "--without-records").code == 0
    shop.work_until(lambda: len(shop.handled["points"]) == 4 + 6)


def test_a_renamed_handler_does_not_repeat_its_work_for_an_unfinished_event(shop: Shop) -> None:
    shop.fail_two_events("mail", "points", atomic=False)

    shop.deploy(stock=["mail_renamed", "points"], atomic=False)
    assert shop.run(*shop.refused("stock")).code == 0
    shop.finish(6)
    assert sorted(shop.handled["mail"]) == list(range(6))


def test_events_that_were_finished_without_the_handler_are_not_skipped(shop: Shop) -> None:
    shop.fail_two_events("points", "reserve")
    shop.deploy(stock=["reserve"])
    shop.add(6)
    shop.work_until(lambda: 6 in shop.handled["reserve"])

    shop.deploy(stock=["reserve"], loyalty=["points"])
    assert shop.run(*shop.refused("loyalty")).code == 7
    shop.finish(7)


def test_releases_that_move_nothing_start_without_a_command(shop: Shop) -> None:
    shop.fail_two_events("points")
    releases: list[dict[str, Any]] = [
        {"stock": ["points", "added"]},
        {"stock": ["points"]},  # an old process in a rolling deployment
        {"stock": ["points_renamed"]},  # Its name does not matter, because it has a transaction.
        {"stock": ["points"], "second": ["points"]},
        {"stock": ["points", "old.mail"]},
        {"stock": ["points", "new.mail"]},
        {"stock": ["points", "new.mail"], "letters": ["letters.mail"]},
        {"other": ["billing.points"]},
        {"host-2": ["points"], "atomic": False, "start_at": "latest"},
    ]

    for release in releases:
        shop.deploy(**release)
        shop.work_until(lambda: True)


def test_the_command_refuses_a_move_that_would_still_repeat_or_skip_events(shop: Shop) -> None:
    shop.uses_effects = True
    shop.fail_two_events("points", atomic=False)
    shop.deploy(stock=["points"], billing=["bill"], atomic=False)
    reason = ("--reason", "split")

    with shop.consumers["billing"].start():
        wait_until(lambda: len(shop.handled["bill"]) == 6)
        shop.run("move-handlers", "stock", "billing", *reason).assert_stderr("still running")

    shop.run("move-handlers", "stock", "loyalty", *reason).assert_stderr("Effects")
    shop.run("move-handlers", "stock", "loyalty", "shop.typo", *reason).assert_stderr("shop.points")
    shop.run("move-handlers", "stok", "loyalty", *reason).assert_stderr("no consumer")
    shop.run("move-handlers", "stock", "billing", "--caught-up", *reason).assert_stderr("finish all events")

    shop.finish(6)
    shop.run("move-handlers", "stock", "billing", *reason).assert_stderr("--caught-up")
    assert shop.run("move-handlers", "stock", "billing", "--caught-up", *reason).code == 0

    shop.deploy(billing=["bill", "points"], atomic=False)
    shop.add(6)
    shop.finish(7)


class Projector:
    def __init__(self, table: str, handled: dict[str, list[int]]) -> None:
        self.table = table
        self.handled = handled
        self.started_at = time.monotonic()

    def handle(self, event: Received) -> None:
        self.handled[self.table].append(event.payload)


def project(table: str, handled: dict[str, list[int]], event: Received) -> None:
    handled[table].append(event.payload)


@pytest.mark.matrix("once")
@pytest.mark.parametrize("kind", ["object", "partial"])
def test_processes_may_share_a_handlers_name_if_its_settings_differ_but_a_renamed_consumer_is_refused(
    shop: Shop, kind: str
) -> None:
    def deploy(name: str, table: str, *event_types: str) -> None:
        shop.deploy(**{name: []})
        for event_type in event_types:
            handler = (
                Projector(table, shop.handled).handle if kind == "object" else partial(project, table, shop.handled)
            )
            shop.consumers[name].on(event_type)(handler)

    shop.add(1)
    for event_types in ["placed"], ["placed", "paid"]:
        for table in "search", "reports":
            deploy(table, table, *event_types)
            shop.work_until(partial(shop.handled.get, table))

    deploy("finder", "search", "placed")
    assert shop.refused("finder")[1:3] == ["search", "finder"]
    assert shop.handled == {"search": [1], "reports": [1]}


def test_processes_that_share_a_function_on_purpose_are_not_refused_again_for_a_new_type(shop: Shop) -> None:
    shop.add(1)
    shop.deploy(stock=["reserve"])
    shop.work_until(lambda: shop.handled["reserve"])
    shop.deploy(audit=["reserve"])
    assert shop.run(*shop.refused("audit"), "--without-records").code == 0

    for name in "stock", "audit":
        shop.deploy(**{name: ["reserve:placed,paid"]})
        shop.work_until(lambda name=name: name == "stock" or shop.handled["reserve"] == [1, 1])
