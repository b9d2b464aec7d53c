"""`pillarbox find` and `trace` follow an event through real servers, even if some of them do not respond."""

import shlex
import socket
from uuid import uuid4

import pytest
from sqlalchemy import make_url

from services.waiting import wait_until
from tests.support.cli.pipeline import PAIRS, Pipeline
from tests.support.cli.processes import Inline
from tests.support.cli.shop import Shop


@pytest.mark.long
@pytest.mark.parametrize("pipeline", PAIRS, indirect=True)
def test_event_is_traced_to_its_consumer_and_each_suggested_command_advances_it(pipeline: Pipeline) -> None:
    (event_id,) = pipeline.order(1)
    trace = ("trace", event_id, "--consumer", f"stock={pipeline.source}", "--timeout", "30")

    def expect_verdict(name: str) -> list[str]:
        result = pipeline.run(*trace, "--json").json
        assert result["verdict"]["name"] == name, result
        return shlex.split(result["verdict"]["command"])[1:]

    pipeline.delete(event_id, "pillarbox_ready")
    assert pipeline.run(*expect_verdict("orphan")).code == 0
    pipeline.shop.dead_letter_all()
    assert pipeline.run(*expect_verdict("dead")).code == 0
    pipeline.relay()
    expect_verdict("not_applied")
    pipeline.poison = event_id
    with pipeline.consuming():
        wait_until(lambda: "Dead letter in" in pipeline.run(*trace).out, 60)
        report = pipeline.run("reconcile", "--grace", "0", "--out", "found.jsonl", "--json").json
        assert report["found"] == {"consumer_dead_letter": 1}
        assert pipeline.run("requeue", "--include-unapplied", "--file", "found.jsonl", "--json").json["matched"] == 0
        pipeline.poison = ""
        command = expect_verdict("consumer_dead_letter")
        assert pipeline.run(*command).code == 0
        pipeline.wait_for_inbox_records(1)
    result = pipeline.run(*trace)
    assert (result.code, result.out.splitlines()[0]) == (0, "Published, and handled by stock.")
    at_broker = "cannot search this kind of broker" if pipeline.shop.broker.startswith("amqp") else "read back at"
    positions = [
        result.out.index(step) for step in ("committed", "requeued for", "replayed for", "published to", at_broker)
    ]
    assert positions == sorted(positions)


def test_attempts_are_in_the_timeline(inline: Inline, shop: Shop) -> None:
    (event_id,) = shop.add_events(1)
    shop.execute("INSERT INTO pillarbox_attempt VALUES (1, 0, '2030-01-01 00:00:00', 'r1', 'unknown', 'timed out')")
    shop.dead_letter_all()
    assert "no response from orders (relay r1)" in inline.run("trace", event_id, env=shop.env).out
    assert event_id in inline.run("find", "--error", "timed out", env=shop.env).out
    inline.run("failures", "replay", event_id, "--dry-run", env=shop.env).assert_stderr("may have arrived")
    assert event_id in inline.run("find", "--error", "unroutable", env=shop.env).out


def test_unresponsive_servers_are_reported_along_with_the_results_from_the_others(inline: Inline, shop: Shop) -> None:
    (event_id,) = shop.add_events(1)
    inline.run("relay", "--until-empty", env=shop.env)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        options = ("--broker", f"kafka://{address}", "--inbox", "mysql://u:secret@127.0.0.1:1/stock")
        result = inline.run("trace", event_id, *options, "--consumer", "stock", "--timeout", "2", env=shop.env)
    assert result.code == 4
    assert result.out.startswith("Unknown: no response from broker, inbox mysql")
    assert "published to orders" in result.out
    assert "secret" not in result.out
    assert "no inbox record" not in result.out


def test_all_outboxes_are_searched_and_an_unavailable_one_is_reported(inline: Inline, shop: Shop) -> None:
    event_id = shop.add_events(3)[1]
    (inline.folder / "pillarbox.toml").write_text(
        f'[outboxes.down]\ndatabase = "mysql://u@127.0.0.1:1/x"\n[outboxes.shop]\ndatabase = "{shop.database}"\n'
    )
    result = inline.run("find", "--aggregate", "1", "--since", "1h", "--json")
    assert (result.code, [(e["outbox"], e["event_id"]) for e in result.json["events"]]) == (4, [("shop", event_id)])
    assert inline.run("trace", event_id, "--json").json["outbox"] == "shop"
    assert inline.run("trace", str(uuid4())).out.startswith("Unknown: no response from down")
    assert inline.run("trace", str(uuid4()), "--outbox", "shop").out.startswith("Unknown: no response from inbox")
    assert inline.run("trace", str(uuid4()), "--database", shop.database).out.startswith("Not found")
    assert "add --before 3" in inline.run("find", "--limit", "1", "--outbox", "shop").out


@pytest.mark.parametrize("database_name", ["mysql", "postgres"], indirect=True)
def test_select_privilege_is_enough_to_inspect_but_not_to_repair(
    inline: Inline, database_name: str, database_url: str
) -> None:
    shop, user, url = Shop.create(database_url, ""), f"reader_{uuid4().hex[:12]}", make_url(database_url)
    (event_id,) = shop.add_events(1)
    shop.execute("DELETE FROM pillarbox_ready")
    mysql = database_name == "mysql"
    shop.execute(f"CREATE USER {user} {'IDENTIFIED BY' if mysql else 'PASSWORD'} 'x'")
    all_tables = f"{url.database}.*" if mysql else "ALL TABLES IN SCHEMA public"
    shop.execute(f"GRANT SELECT ON {all_tables} TO {user}")
    env = {"PILLARBOX_DATABASE": url.set(username=user, password="x").render_as_string(hide_password=False)}
    try:
        for command in (["find"], ["trace", event_id], ["reconcile"], ["requeue", "--dry-run"]):
            result = inline.run(*command, env=env)
            assert (event_id in result.out, result.code <= 1) == (True, True), result
        assert inline.run("requeue", env=env).assert_stderr("PB-008").code == 6
    finally:
        shop.execute(f"REVOKE SELECT ON {all_tables} FROM {user}")
        shop.execute(f"DROP USER {user}")
