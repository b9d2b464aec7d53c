"""Publishing to Redis servers that are unsafe, restricted, full, killed or frozen."""

import os
import signal
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path

import pytest
import redis

from pillarbox.brokers import Confirmed, Outcome, Publisher, Rejected, Unavailable, Unknown
from pillarbox.brokers.redis import durability
from pillarbox.errors import AccessDeniedError, BrokerMisconfiguredError, BrokerUnavailableError, InvalidUrlError
from pillarbox.events.destination import Topic
from pillarbox_lab.brokers import make_publisher, open_publisher
from pillarbox_lab.conformance.publisher_harness import message, messages
from pillarbox_lab.conformance.publisher_order import assert_delivered_in_order, resend
from pillarbox_lab.ports import free_port
from pillarbox_lab.proxy import FaultProxy
from services.redis import OLDEST_REDIS, REDIS, VALKEY
from services.waiting import wait_until
from tests.support.servers.certificates import Authority
from tests.support.servers.redis_server import OwnRedis, own_redis

pytestmark = pytest.mark.usefixtures("redis_url")  # The tests start their own servers, from the same download.

ORDERS = Topic("orders")


@pytest.fixture
def server() -> Iterator[OwnRedis]:
    with own_redis() as server:
        yield server


@pytest.fixture
def publisher(server: OwnRedis) -> Iterator[Publisher]:
    with closing(open_publisher(server.url, timeout=60)) as publisher:
        yield publisher


def publish(url: str, count: int = 1, *, timeout: float = 60) -> list[Outcome]:
    with closing(make_publisher(url, timeout=timeout)) as publisher:
        return publisher.publish(messages(ORDERS, count))


def assert_unavailable(outcomes: Sequence[Outcome], reason: str) -> None:
    (outcome,) = set(outcomes)
    assert isinstance(outcome, Unavailable), outcome
    assert reason in outcome.reason


# Durability


def test_server_that_syncs_once_per_second_confirms_events_and_keeps_them_after_a_kill(server: OwnRedis) -> None:
    server.client.config_set("appendfsync", "everysec")
    assert set(publish(server.url, 500)) == {Confirmed()}
    server.kill()
    server.start()
    assert server.client.xlen("orders") == 500


@pytest.mark.parametrize("setting", ["appendonly no", "appendfsync no", "maxmemory-policy allkeys-lru"])
def test_unsafe_setting_stops_a_running_publisher_until_it_is_corrected(
    server: OwnRedis, publisher: Publisher, setting: str
) -> None:
    name, value = setting.split()
    safe_value = server.client.config_get(name)[name]
    server.client.config_set(name, value)
    assert_unavailable(publisher.publish(messages(ORDERS, 3)), name)
    with pytest.raises(BrokerMisconfiguredError, match=f"PB-170.*{name} is .*CONFIG SET"):
        open_publisher(server.url, timeout=60)
    assert not server.client.exists("orders")
    server.client.config_set(name, safe_value)
    resend(publisher.publish, messages(ORDERS, 3))


def test_restart_without_persistence_is_noticed(server: OwnRedis, publisher: Publisher) -> None:
    server.kill()
    server.start("appendonly no")
    assert_unavailable(publisher.publish(messages(ORDERS, 3)), "appendonly is off")


def test_durable_no_accepts_a_server_without_persistence_but_not_eviction(server: OwnRedis) -> None:
    server.client.config_set("appendonly", "no", "maxmemory-policy", "volatile-lru")
    assert publish(f"{server.url}?durable=no") == [Confirmed()]
    server.client.config_set("maxmemory-policy", "allkeys-lfu")
    assert_unavailable(publish(f"{server.url}?durable=no"), "can evict whole streams")


def test_server_without_config_is_checked_through_info_and_waitaof() -> None:
    with own_redis('rename-command CONFIG ""') as server:
        assert publish(server.url) == [Confirmed()]
        server.kill()
        server.start('rename-command CONFIG ""\nmaxmemory-policy allkeys-lru')
        assert_unavailable(publish(server.url), "allkeys-lru")


def hide_from_info(monkeypatch: pytest.MonkeyPatch, field: str) -> None:
    """Some hosted services omit fields from INFO, which Redis itself cannot be configured to do."""
    parse = durability.parse_info
    monkeypatch.setattr(durability, "parse_info", lambda reply: parse(reply.replace(field.encode(), b"hidden")))


def test_hidden_eviction_policy_comes_from_the_configuration_or_else_from_the_url(
    server: OwnRedis, monkeypatch: pytest.MonkeyPatch
) -> None:
    hide_from_info(monkeypatch, "maxmemory_policy")
    url_with_policy = f"{server.url}?maxmemory_policy=noeviction"
    assert publish(server.url) == [Confirmed()]
    server.client.config_set("maxmemory-policy", "allkeys-lru")
    assert_unavailable(publish(url_with_policy), "maxmemory-policy is allkeys-lru")
    server.client.execute_command("ACL SETUSER default -config")
    assert_unavailable(publish(server.url), "add maxmemory_policy=noeviction")
    assert publish(url_with_policy) == [Confirmed()]


@pytest.mark.parametrize(("field", "option"), [("connected_slaves", "replicas=0"), ("aof_enabled", "durable=no")])
def test_check_that_the_server_prevents_needs_an_option(
    server: OwnRedis, monkeypatch: pytest.MonkeyPatch, field: str, option: str
) -> None:
    hide_from_info(monkeypatch, field)
    with pytest.raises(BrokerMisconfiguredError, match=f"hides whether.*{option}"):
        open_publisher(server.url, timeout=60)
    assert publish(f"{server.url}?{option}") == [Confirmed()]


def test_server_that_never_syncs_and_hides_it_gets_one_unconfirmed_copy() -> None:
    with (
        own_redis('rename-command CONFIG ""\nappendfsync no') as server,
        closing(make_publisher(server.url, timeout=1)) as publisher,
    ):

        def is_refused_without_another_copy() -> bool:
            before = server.client.xlen("orders")
            (outcome,) = publisher.publish([message(ORDERS)])
            assert isinstance(outcome, Unknown | Unavailable)
            return "did not sync" in outcome.reason and server.client.xlen("orders") == before > 0

        wait_until(is_refused_without_another_copy)


@pytest.mark.parametrize(
    ("package", "extra"),
    [(REDIS, 'rename-command WAITAOF ""'), pytest.param(OLDEST_REDIS, "", marks=pytest.mark.long)],
)
def test_server_without_waitaof_must_show_that_it_syncs_before_it_replies(package: str, extra: str) -> None:
    with own_redis(extra, package) as server:
        assert publish(server.url) == [Confirmed()]
        server.client.config_set("no-appendfsync-on-rewrite", "yes")
        assert_unavailable(publish(server.url), "can reply before a write is on disk")
        server.client.config_set("no-appendfsync-on-rewrite", "no", "appendfsync", "everysec")
        assert_unavailable(publish(server.url), "can reply before a write is on disk")
        server.client.execute_command("ACL SETUSER default -config")
        assert_unavailable(publish(server.url), "refuses both WAITAOF and CONFIG GET")


# Replicas, clusters and Sentinel


@pytest.mark.parametrize("durable", ["yes", pytest.param("no", marks=pytest.mark.long)])
def test_required_replica_has_every_confirmed_event(durable: str) -> None:
    with own_redis("repl-diskless-sync-delay 0") as primary:
        url = f"{primary.url}?replicas=1&durable={durable}"
        wait_until(lambda: "has 0 replicas, but the URL requires 1" in str(publish(url, timeout=0.5)))
        assert not primary.client.exists("orders")
        with own_redis(f"replicaof 127.0.0.1 {primary.port}") as replica:
            wait_until(lambda: primary.client.info()["connected_slaves"])
            assert set(publish(url, 100)) == {Confirmed()}
            primary.kill()
            assert_unavailable(publish(replica.url), "read-only replica")
            assert replica.client.xlen("orders") == 100


def test_primary_with_a_replica_needs_the_replicas_option_even_after_the_replica_was_promoted(
    server: OwnRedis, publisher: Publisher
) -> None:
    """In a planned failover, the old primary accepts writes for a few more seconds, and then discards them."""
    server.client.config_set("repl-diskless-sync-delay", 0)
    with own_redis(f"replicaof 127.0.0.1 {server.port}") as replica:
        wait_until(lambda: replica.client.info()["master_link_status"] == "up")
        assert_unavailable(publisher.publish([message(ORDERS)]), "Add replicas=1 to the URL")
        replica.client.replicaof("NO", "ONE")
        wait_until(lambda: server.client.info()["connected_slaves"] == 0)
        assert_unavailable(publisher.publish([message(ORDERS)]), "recently had a replica")
        assert_unavailable(publish(f"{server.url}?replicas=1"), "has 0 replicas")
    assert not server.client.exists("orders")
    assert publish(f"{server.url}?replicas=0") == [Confirmed()]


def test_primary_that_becomes_a_replica_is_an_outage(server: OwnRedis, publisher: Publisher) -> None:
    server.client.replicaof("127.0.0.1", free_port())
    assert_unavailable(publisher.publish(messages(ORDERS, 3)), "read-only replica")
    server.client.replicaof("NO", "ONE")
    resend(publisher.publish, messages(ORDERS, 3))


@pytest.mark.parametrize("package", [REDIS, pytest.param(VALKEY, marks=pytest.mark.long)])
def test_cluster_is_refused(package: str) -> None:
    with (
        own_redis(f"cluster-enabled yes\ncluster-port {free_port()}", package) as server,
        pytest.raises(BrokerMisconfiguredError, match="cluster mode"),
    ):
        open_publisher(server.url, timeout=60)


def test_sentinel_is_refused(server: OwnRedis, tmp_path: Path) -> None:
    server.kill()
    (tmp_path / "sentinel.conf").write_text(f"bind 127.0.0.1\nport {server.port}\n")
    server.process.spawn([server.program, tmp_path / "sentinel.conf", "--sentinel"])
    wait_until(lambda: "sentinel mode" in str(publish(server.url)))


# Outages


def test_full_server_stores_no_part_of_a_batch(server: OwnRedis, publisher: Publisher) -> None:
    """The server has room for the small entries, but not for the large one."""
    server.client.config_set("maxmemory", server.client.info("memory")["used_memory"] + 1_000_000)
    sent = [message(ORDERS, payload=b"x" * size) for size in (1, 1_500_000, 1, 1)]
    assert_unavailable(publisher.publish(sent), "out of memory")
    assert not server.client.exists("orders")
    server.client.config_set("maxmemory", 0)
    resend(publisher.publish, sent)
    assert_delivered_in_order(sent, server.streams.messages("orders"))


def test_server_that_is_loading_its_data_is_an_outage(server: OwnRedis, publisher: Publisher) -> None:
    server.client.mset({f"key-{number}": os.urandom(1_100) for number in range(3_000)})
    server.client.bgrewriteaof()
    wait_until(lambda: not server.client.info("persistence")["aof_rewrite_in_progress"])
    server.kill()
    server.start("key-load-delay 30000\nloading-process-events-interval-bytes 1024", while_loading=True)
    assert_unavailable(publisher.publish([message(ORDERS)]), "loading")
    server.client.config_set("key-load-delay", 0)
    resend(publisher.publish, messages(ORDERS, 3))


def test_closed_idle_connection_is_not_an_outage(server: OwnRedis, publisher: Publisher) -> None:
    assert server.client.client_kill_filter(_type="normal", skipme=True) >= 1
    assert publisher.publish([message(ORDERS)]) == [Confirmed()]


@pytest.mark.long
def test_frozen_server_is_an_outage(server: OwnRedis) -> None:
    sent = messages(ORDERS, 10)
    with closing(make_publisher(server.url, timeout=1)) as publisher:
        resend(publisher.publish, sent[:5])
        server.process.send(signal.SIGSTOP)
        assert_unavailable(publisher.publish(sent[5:]), "is unavailable")
        server.process.send(signal.SIGCONT)
        resend(publisher.publish, sent[5:])
    assert_delivered_in_order(sent, server.streams.messages("orders"))


def test_write_that_is_applied_after_its_timeout_only_adds_duplicates(server: OwnRedis) -> None:
    # The proxy forwards up to 64 KiB before it freezes, so two entries must be larger than that.
    sent = [message(ORDERS, payload=b"x" * 40_000) for _ in range(6)]
    with FaultProxy("127.0.0.1", server.port) as proxy:

        def time_out_during_the_write() -> bool:
            proxy.heal()
            proxy.freeze_after(2_000)  # This lets the publisher's checks pass, but not the entries.
            with closing(make_publisher(proxy.through(server.url), timeout=1)) as publisher:
                return isinstance(publisher.publish(sent[:2])[0], Unknown)

        wait_until(time_out_during_the_write)
        with closing(open_publisher(server.url, timeout=60)) as publisher:
            resend(publisher.publish, sent)
        # A reply to the closed client would reset the connection, possibly before Redis has read the EXEC command.
        proxy.drop_responses()
        proxy.thaw()
        wait_until(lambda: server.client.xlen("orders") == 8, what="the late write")
    assert server.streams.ids("orders") == [item.event_id for item in sent + sent[:2]]


def test_connection_limit_is_reported_as_such(server: OwnRedis) -> None:
    server.client.config_set("maxclients", 1)
    wait_until(lambda: "has reached its connection limit" in str(publish(server.url)))


# Users and TLS


def test_wrong_password_is_reported_without_showing_it(server: OwnRedis, tmp_path: Path) -> None:
    server.client.execute_command("ACL SETUSER shop on >right-secret ~* +@all")
    with pytest.raises(AccessDeniedError, match="invalid username-password") as caught:
        open_publisher(server.url.replace("//", "//shop:wrong-secret@"), timeout=60)
    assert "wrong-secret" not in str(caught.value)
    (tmp_path / "password").write_text("right-secret\n")
    assert publish(server.url.replace("//", "//shop@") + f"/3?password_file={tmp_path}/password") == [Confirmed()]
    with redis.Redis(port=server.port, db=3) as client:
        assert client.xlen("orders") == 1


def test_stream_that_the_user_may_not_write_does_not_block_others(server: OwnRedis, publisher: Publisher) -> None:
    server.client.execute_command("ACL SETUSER default resetkeys ~orders")
    denied, confirmed = publisher.publish([message(Topic("payments")), message(ORDERS)])
    assert confirmed == Confirmed()
    assert isinstance(denied, Rejected)
    assert (denied.scope, denied.certain) == ("destination", True)
    assert "PB-008" in denied.reason


def test_user_without_transactions_writes_nothing(server: OwnRedis, publisher: Publisher) -> None:
    server.client.execute_command("ACL SETUSER default -multi")
    assert_unavailable(publisher.publish([message(ORDERS)]), "PB-008")
    assert not server.client.exists("orders")


def test_tls_verifies_the_server_and_sends_the_client_certificate(tmp_path: Path) -> None:
    authority, folder, port = Authority(tmp_path / "tls"), tmp_path / "tls", free_port()
    authority.issue("server", "localhost")
    authority.issue("client", "shop")
    files = f"tls-cert-file {folder}/server.pem\ntls-key-file {folder}/server.key\ntls-ca-cert-file {authority.ca}"
    client = f"cert={folder}/client.pem&key={folder}/client.key"
    with own_redis(f"tls-port {port}\n{files}"):
        assert set(publish(f"rediss://localhost:{port}?ca={authority.ca}&{client}", 2_000)) == {Confirmed()}
        assert publish(f"rediss://127.0.0.1:{port}?verify=no&{client}") == [Confirmed()]
        with pytest.raises(BrokerUnavailableError, match=r"certificate verify failed.*ca=FILE"):
            open_publisher(f"rediss://localhost:{port}?{client}", timeout=60)
        with pytest.raises(BrokerUnavailableError, match=r"certificate verify failed.*must use a host name"):
            open_publisher(f"rediss://127.0.0.1:{port}?ca={authority.ca}&{client}", timeout=60)


@pytest.mark.parametrize(
    ("url", "error"),
    [
        ("redis://a,b", "several hosts"),
        ("redis://a/orders", "database"),
        ("redis://a?replicas=all", "replicas"),
        ("redis://a?durable=maybe", "durable"),
        ("redis://a?ca=ca.pem", "rediss://"),
        ("redis://a?maxlen=5", "unknown option"),
    ],
)
def test_invalid_url_is_refused(url: str, error: str) -> None:
    with pytest.raises(InvalidUrlError, match=error):
        make_publisher(url)
