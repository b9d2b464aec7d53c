"""Consuming from Redis: several processes, trimming, deleted streams, outages, and what operators see."""

import re
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from pillarbox.brokers import IncomingMessage, Source, Subscription
from pillarbox.brokers.redis.client import Command, RedisClient
from pillarbox.brokers.redis.entries import group_state_key
from pillarbox.brokers.redis.inspection import read_subscriptions
from pillarbox.brokers.redis.source import RedisSource
from pillarbox.errors import AccessDeniedError, BrokerUnavailableError, InvalidConsumerError
from pillarbox.events.destination import Topic
from pillarbox_lab.conformance.source_harness import SourceHarness, fetch, ids
from pillarbox_lab.soak import SoakOptions, run_soak
from pillarbox_lab.soak.report import render_markdown
from services.waiting import wait_until
from tests.support.brokers.redis import Redis
from tests.support.deadlines import FOREVER
from tests.support.paths import ROOT
from tests.support.servers.redis_server import OwnRedis, own_redis

pytestmark = pytest.mark.usefixtures("redis_url")  # The tests start their own servers, from the same download.

STEADY = {"lease": FOREVER, "timeout": 60}
"""Options under which a stalled test machine causes no takeover and no outage."""


@pytest.fixture
def server() -> Iterator[OwnRedis]:
    with own_redis() as server:
        yield server


@pytest.fixture
def harness(server: OwnRedis) -> SourceHarness:
    return SourceHarness(Redis(server.url))


def send(harness: SourceHarness, count: int, keys: int = 1) -> list[str]:
    return harness.send(*[harness.message(n, key=f"k{n % keys}") for n in range(count)])


def poll_until(member: Source, condition: Callable[[], object]) -> None:
    wait_until(lambda: member.poll(0.0, 0) or condition())


def subscription(harness: SourceHarness) -> Subscription:
    report = read_subscriptions(str(harness.under_test.broker), [Topic(harness.source)], [], timeout=60)
    (found,) = (item for item in report.subscriptions if item.consumer == harness.consumer)
    return found


def by_key(received: list[IncomingMessage]) -> dict[str | None, list[str]]:
    grouped = defaultdict[str | None, list[str]](list)
    for incoming in received:
        grouped[incoming.key].append(incoming.headers["id"])
    return grouped


# Idle consumers


def test_an_idle_consumer_sends_fewer_than_50_000_commands_a_day(
    harness: SourceHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    commands: list[Command] = []
    send_commands = RedisClient.send
    with closing(RedisSource(str(harness.under_test.broker), harness.consumer, [harness.source])) as member:
        member.open()
        for _ in range(5):
            member.poll(0.01, 10)
        monkeypatch.setattr(RedisClient, "send", lambda *args: commands.append(args[1]) or send_commands(*args))
        started_at = time.monotonic()
        for _ in range(10):  # the polls of an idle consumer's loop
            assert member.poll(0.0, 10) + member.poll(0.1, 10) == []
        assert len(commands) <= 1 + (time.monotonic() - started_at) * 50_000 / 86_400
        assert send(harness, 1) == ids(fetch(member, 1))


def test_an_idle_member_is_woken_when_another_one_joins_or_leaves(harness: SourceHarness, server: OwnRedis) -> None:
    first, second = (RedisSource(str(harness.under_test.broker), "c", [harness.source], **STEADY) for _ in range(2))

    def count_partitions() -> list[int]:
        assert not any(member.poll(0.01, 10) for member in members)
        state = server.client.hgetall(group_state_key(harness.source, "c"))
        owners = Counter(owner for name, owner in state.items() if name.startswith(b"partition-"))
        return list(owners.values())

    def are_all_waiting() -> bool:
        return server.client.info("clients")["blocked_clients"] == len(members)

    with closing(first), closing(second):
        members = [first]
        first.open()
        wait_until(lambda: count_partitions() == [16] and are_all_waiting())
        second.open()
        members.append(second)
        wait_until(lambda: count_partitions() == [8, 8] and are_all_waiting())
        members.pop().close()
        wait_until(lambda: count_partitions() == [16])


# Several processes


def test_members_divide_the_keys_and_each_key_stays_in_order(harness: SourceHarness) -> None:
    with harness.member(**STEADY) as first, harness.member(**STEADY) as second:
        received: dict[Source, list[IncomingMessage]] = {first: [], second: []}
        first.poll(0.0, 0)  # releases half of the partitions
        sent = send(harness, 200, keys=20)
        for _ in range(40):
            for member, messages in received.items():
                messages += member.poll(0.0, 7)
    keys_of_first, keys_of_second = by_key(received[first]), by_key(received[second])
    assert keys_of_first
    assert keys_of_second
    assert not keys_of_first.keys() & keys_of_second.keys()
    assert {**keys_of_first, **keys_of_second} == {f"k{n}": sent[n::20] for n in range(20)}


def test_new_member_gets_a_key_only_after_its_owner_has_released_it(harness: SourceHarness) -> None:
    sent = send(harness, 40, keys=20)
    with harness.member(**STEADY) as first:
        received = fetch(first, 20)
        with harness.member(**STEADY) as second:
            assert second.poll(0.0, 100) == []
            first.poll(0.0, 0)
            taken_over = by_key(second.poll(0.0, 100))
            assert taken_over
            assert taken_over.items() <= {f"k{n}": sent[n::20] for n in range(20)}.items()
            assert not any(first.owns(incoming) for incoming in received if incoming.key in taken_over)


def test_frozen_member_loses_its_entries_after_the_clock_was_set_back(harness: SourceHarness, server: OwnRedis) -> None:
    sent, state_key = send(harness, 3), group_state_key(harness.source, harness.consumer)
    with harness.member(lease=60, timeout=60) as frozen:
        fetch(frozen, 3)
        for name, value in server.client.hgetall(state_key).items():
            if name.startswith(b"member:"):  # Each stored time is now an hour in the future.
                stored_time, *rest = value.split()
                server.client.hset(state_key, name, b" ".join([b"%d" % (int(stored_time) + 3_600_000), *rest]))
        assert subscription(harness).members == 0
        with harness.member(**STEADY) as other:
            assert ids(fetch(other, 3)) == sent


def test_frozen_member_loses_its_entries_and_later_resumes_at_the_oldest_unacknowledged_one(
    harness: SourceHarness,
) -> None:
    sent = send(harness, 6)
    with harness.member(lease=1, timeout=60) as frozen:
        stale = wait_until(lambda: frozen.poll(0.0, 3))
        with harness.member(**STEADY) as other:
            taken_over = wait_until(lambda: subscription(harness).members == 1 and other.poll(0.0, 5))
            assert ids(taken_over) == sent[:5]
            assert taken_over[0].resumed
            other.acknowledge(taken_over[:2])
        assert not any(map(frozen.owns, stale))
        assert ids(wait_until(lambda: frozen.poll(0.0, 10))) == sent[2:]


def test_entries_that_another_program_left_pending_in_the_group_come_first(
    harness: SourceHarness, server: OwnRedis
) -> None:
    sent = send(harness, 60)
    server.client.xgroup_create(harness.source, harness.consumer, "0")
    server.client.xreadgroup(harness.consumer, "old-worker", {harness.source: ">"}, count=40)
    with harness.member(**STEADY) as member:
        assert ids(fetch(member, 60)) == sent


@pytest.mark.long
@pytest.mark.timeout(300)
def test_keys_stay_in_order_while_consumer_processes_are_killed_and_frozen(
    postgres_url: str, server: OwnRedis, tmp_path: Path
) -> None:
    options = {"lease": 3, "keep": 0}
    result = run_soak(
        SoakOptions(30, 1.0, postgres_url, server.url, consumers=3, rate=60, consumer_options=options, out=tmp_path)
    )
    assert result.passed, render_markdown(result)
    assert result.faults["kill consumer"] >= 3


# Trimming


def trim(harness: SourceHarness, **options: object) -> None:
    with harness.member(**{**STEADY, "keep": 0, **options}):  # A member trims when it joins or renews its lease.
        pass


def test_trimming_keeps_entries_that_any_group_has_not_read_or_acknowledged(
    harness: SourceHarness, server: OwnRedis
) -> None:
    stream, client, sent = harness.source, server.client, send(harness, 6)
    client.xgroup_create(stream, "other", "0")
    with harness.member(**STEADY) as member:
        received = fetch(member, 6)
        member.acknowledge(received[:4] + received[5:])
    trim(harness)
    assert server.streams.ids(stream) == sent, "the other group has read nothing"
    entry_ids = [incoming.origin for incoming in received]
    client.xreadgroup("other", "reader", {stream: ">"}, count=3)
    client.xack(stream, "other", entry_ids[0], entry_ids[2])
    trim(harness)
    assert server.streams.ids(stream) == sent[1:], "the other group has not acknowledged the second entry"
    client.xack(stream, "other", entry_ids[1])
    trim(harness)
    assert server.streams.ids(stream) == sent[3:], "the other group has not read the fourth entry"
    client.xgroup_destroy(stream, "other")
    trim(harness)
    assert server.streams.ids(stream) == sent[4:], "this consumer has not acknowledged the fifth entry"


def test_entries_are_trimmed_when_they_and_the_consumer_are_an_hour_old(
    harness: SourceHarness, server: OwnRedis
) -> None:
    old, recent = (int((time.time() - age) * 1000) for age in (4_000, 3_000))
    for milliseconds in (old, recent):
        server.client.xadd(harness.source, {"payload": "1"}, id=f"{milliseconds}-0")
    with harness.member(**STEADY) as member:
        member.acknowledge(fetch(member, 2))
    with harness.member(**STEADY), harness.member("deployed-a-moment-later", **STEADY) as other:
        other.acknowledge(fetch(other, 2))
    server.client.hset(group_state_key(harness.source, harness.consumer), "started", old)
    trim(harness, keep=None)
    assert server.client.xlen(harness.source) == 2
    with harness.member(**STEADY):
        assert [entry_id for entry_id, _ in server.client.xrange(harness.source)] == [b"%d-0" % recent]


def test_a_consumer_warns_once_about_a_stream_that_never_had_an_entry(
    harness: SourceHarness, server: OwnRedis, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("pillarbox.brokers.redis.source._UNUSED_STREAM_DELAY", 0.0)
    send(harness, 1)
    with harness.member(**STEADY) as member:
        member.acknowledge(fetch(member, 1))
    with closing(RedisSource(server.url, harness.consumer, [harness.source, "ordrs"], **STEADY)) as restarted:
        restarted.open()
        for limit in (0, 1, 1):
            restarted.poll(0.0, limit)
    (warning,) = (text for text in caplog.messages if "has never received" in text)
    assert "'ordrs'" in warning


def test_new_consumer_of_a_trimmed_stream_starts_only_after_the_remedy(
    harness: SourceHarness, server: OwnRedis
) -> None:
    sent = send(harness, 3)
    with harness.member(**STEADY) as member:
        member.acknowledge(fetch(member, 2))
    trim(harness)
    with pytest.raises(InvalidConsumerError, match="would miss the 2 entries") as raised, harness.member("late"):
        pass
    assert len(server.client.xinfo_groups(harness.source)) == 1
    server.client.execute_command(str(raised.value).split("`")[1])
    with harness.member("late", **STEADY) as late:
        assert ids(fetch(late, 1)) == sent[2:]


def test_trimming_keeps_the_entries_of_a_rewound_group_that_has_pending_entries(
    harness: SourceHarness, server: OwnRedis
) -> None:
    sent = send(harness, 3)
    with harness.member(**STEADY) as member:
        member.acknowledge(received := fetch(member, 3))
    server.client.xgroup_create(harness.source, "other", received[1].origin)
    server.client.xreadgroup("other", "reader", {harness.source: ">"})
    server.client.xgroup_setid(harness.source, "other", "0")
    trim(harness)
    assert server.streams.ids(harness.source) == sent


# Interference and outages


@pytest.mark.parametrize("command", ["DEL {stream}", "FLUSHALL", "XGROUP DESTROY {stream} {group}"])
def test_deleted_stream_or_group_is_created_again(
    harness: SourceHarness, server: OwnRedis, command: str, caplog: pytest.LogCaptureFixture
) -> None:
    earlier = send(harness, 2)
    with harness.member(**STEADY) as member:
        fetch(member, 2)
        server.client.execute_command(command.format(stream=harness.source, group=harness.consumer))
        expected = (earlier if "DESTROY" in command else []) + send(harness, 3)
        assert ids(fetch(member, len(expected))) == expected
    assert "was deleted, and has been created again" in caplog.text


def test_running_consumer_continues_if_its_group_on_a_trimmed_stream_is_deleted(
    harness: SourceHarness, server: OwnRedis, caplog: pytest.LogCaptureFixture
) -> None:
    with harness.member(**STEADY) as member:
        send(harness, 1)
        member.acknowledge(fetch(member, 1))
        server.client.xtrim(harness.source, 0, approximate=False)
        server.client.xgroup_destroy(harness.source, harness.consumer)
        assert send(harness, 2) == ids(fetch(member, 2))
    assert "was deleted, and has been created again" in caplog.text


def test_group_that_an_operator_rewinds_is_delivered_again(harness: SourceHarness, server: OwnRedis) -> None:
    sent = send(harness, 3)
    with harness.member(**STEADY) as member:
        member.acknowledge(fetch(member, 3))
        server.client.xgroup_setid(harness.source, harness.consumer, "0")
        assert ids(fetch(member, 3)) == sent


def test_pending_entry_that_another_program_deletes_is_reported(
    harness: SourceHarness, server: OwnRedis, caplog: pytest.LogCaptureFixture
) -> None:
    sent = send(harness, 3)
    with harness.member(**STEADY) as member:
        server.client.xdel(harness.source, fetch(member, 3)[1].origin)
    with harness.member(**STEADY) as member:
        member.acknowledge(received := fetch(member, 2))
    assert (ids(received), subscription(harness).waiting) == (sent[::2], 0)
    assert "deleted 1 unacknowledged entries" in caplog.text


def test_entries_whose_acknowledgment_failed_are_redelivered_after_a_restart(
    harness: SourceHarness, server: OwnRedis
) -> None:
    sent = send(harness, 4)
    with harness.member(**STEADY) as member:
        received = fetch(member, 3)
        member.acknowledge(received[:1])
        server.kill()
        with pytest.raises(BrokerUnavailableError):
            member.acknowledge(received[1:2])
        assert member.poll(0.0, 10) == []
        assert "is unavailable" in member.outage_reason
        server.start()
        assert ids(fetch(member, 3)) == sent[1:]
        assert not member.outage_reason


def test_consumer_waits_while_the_server_is_a_replica(harness: SourceHarness, server: OwnRedis) -> None:
    sent = send(harness, 2)
    with harness.member(**STEADY) as member:
        server.client.replicaof("127.0.0.1", 1)
        poll_until(member, lambda: "replica" in member.outage_reason)
        server.client.replicaof("NO", "ONE")
        assert ids(fetch(member, 2)) == sent


def test_one_poll_returns_a_limited_number_of_bytes(harness: SourceHarness) -> None:
    sent = harness.send(*[harness.message(payload=b"x" * 1_000_000) for _ in range(10)])
    with harness.member(**STEADY) as member:
        first = wait_until(lambda: member.poll(0.0, 100))
        assert len(first) < 10
        assert ids(first + fetch(member, 10 - len(first))) == sent


def test_header_named_payload_does_not_replace_the_body(harness: SourceHarness) -> None:
    harness.send(harness.message(5, headers='{"payload":"a header"}'))
    with harness.member(**STEADY) as member:
        (incoming,) = fetch(member, 1)
    assert (incoming.headers["payload"], incoming.body) == ("a header", b'{"n":5}')


# Operators


def test_members_and_lag_are_reported(harness: SourceHarness, server: OwnRedis) -> None:
    server.client.xadd(harness.source, {"payload": "1"}, id=f"{int(time.time() - 500) * 1000}-0")
    send(harness, 59)
    with harness.member(**STEADY) as member:
        received = fetch(member, 2)
        reported = subscription(harness)
        assert (reported.members, reported.waiting, reported.destinations) == (1, 60, [harness.source])
        assert reported.oldest_age >= 500
        member.acknowledge(received)
    reported = subscription(harness)
    assert (reported.members, reported.waiting) == (0, 58)
    assert reported.oldest_age < 499
    assert read_subscriptions(server.url, [Topic("missing")], [("c", "absent")], timeout=60) == ([], [], "")


def test_acl_rules_in_the_reference_allow_everything_that_pillarbox_does(server: OwnRedis) -> None:
    for rules in re.findall(r"^ACL SETUSER .*", (ROOT / "docs/reference/brokers.md").read_text(), re.M):
        server.client.execute_command(*rules.split())
    harness = SourceHarness(Redis(server.url.replace("//", "//shop:password@") + "/1"))
    harness.source = "orders"
    with harness.member(**STEADY) as member:
        sent = harness.send(*map(harness.message, range(60)))
        received = fetch(member, 60)
        assert ids(received) == sent
        member.acknowledge(received)
        assert subscription(harness).members == 1
    assert {denied["object"] for denied in server.client.acl_log()} <= {"client|setinfo"}  # optional in redis-py
    server.client.execute_command("ACL SETUSER shop -xinfo")
    with pytest.raises(AccessDeniedError), harness.member(**STEADY):
        pass


@pytest.mark.parametrize("options", [{"lease": 0}, {"keep": -1}, {"timeout": 0}, {"lease": "10"}])
def test_invalid_option_is_refused(options: dict[str, object]) -> None:
    with pytest.raises(InvalidConsumerError), SourceHarness(Redis("redis://localhost")).member(**options):
        pass
