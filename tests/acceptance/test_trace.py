"""`pillarbox find` and `trace`: one event through real servers, also when some of them say nothing."""

import shlex
import socket
from uuid import uuid4

import pytest
from sqlalchemy import make_url

from tests.acceptance.planted import PAIRS, World
from tests.acceptance.processes import Inline
from tests.acceptance.shop import Shop
from tests.waiting import wait_until


@pytest.mark.parametrize("world", PAIRS, indirect=True)
def test_an_event_is_followed_to_its_consumer_and_each_printed_command_takes_it_further(world: World) -> None:
    (one,) = world.order(1)
    trace = ("trace", one, "--consumer", f"stock={world.source}", "--timeout", "30")

    def verdict_is(name: str) -> list[str]:
        found = world.run(*trace, "--json").json
        assert found["verdict"]["name"] == name, found
        return shlex.split(found["verdict"]["command"])[1:]

    world.delete(one, "outbox_ready")
    assert world.run(*verdict_is("orphan")).code == 0
    world.shop.kill_all()
    assert world.run(*verdict_is("dead")).code == 0
    world.relay()
    verdict_is("not_applied")
    world.poison = one
    with world.consuming():
        wait_until(lambda: "in its dead letters" in world.run(*trace).out, 60)
        wait_until(lambda: world.shop.rows("SELECT 1 FROM inbox_effect WHERE state = 'dead'") != [], 60)
        assert world.run("reconcile", "--json").json["found"] == {"consumer_dead_letter": 1}
        world.poison = ""
        command = verdict_is("consumer_dead_letter")
        wait_until(lambda: world.run(*command).code == 0, 60)  # RabbitMQ may still be putting it back
        world.wait_for_marks(1)
    done = world.run(*trace)
    assert (done.code, done.out.splitlines()[0]) == (0, "Published, and applied by stock.")
    at_broker = "does not keep delivered messages" if world.shop.broker.startswith("amqp") else "read back at"
    order = [
        done.out.index(words) for words in ("committed", "requeued for", "replayed for", "published to", at_broker)
    ]
    assert order == sorted(order)


def test_attempts_are_in_the_timeline(inline: Inline, shop: Shop) -> None:
    (one,) = shop.place(1)
    shop.execute("INSERT INTO outbox_attempt VALUES (1, 0, '2030-01-01 00:00:00', 'r1', 'unknown', 'timed out')")
    shop.kill_all()
    assert "no response from orders (relay r1)" in inline.run("trace", one, env=shop.env).out
    assert one in inline.run("find", "--error", "timed out", env=shop.env).out
    inline.run("dead-letters", "replay", one, "--dry-run", env=shop.env).says("may have arrived")
    assert one in inline.run("find", "--error", "unroutable", env=shop.env).out


def test_servers_that_say_nothing_are_named_and_the_others_still_answer(inline: Inline, shop: Shop) -> None:
    (one,) = shop.place(1)
    inline.run("relay", "--until-empty", env=shop.env)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        places = ("--broker", f"kafka://{address}", "--inbox", "mysql://u:secret@127.0.0.1:1/stock")
        done = inline.run("trace", one, *places, "--consumer", "stock", "--timeout", "2", env=shop.env)
    assert done.code == 4
    assert done.out.startswith("Unknown: no response from broker, inbox mysql")
    assert "published to orders" in done.out
    assert "secret" not in done.out
    assert "no inbox record" not in done.out


def test_all_outboxes_are_searched_and_one_that_is_away_is_named(inline: Inline, shop: Shop) -> None:
    one = shop.place(3)[1]
    (inline.folder / "pillarbox.toml").write_text(
        f'[outboxes.away]\ndatabase = "mysql://u@127.0.0.1:1/x"\n[outboxes.shop]\ndatabase = "{shop.database}"\n'
    )
    found = inline.run("find", "--aggregate", "1", "--since", "1h", "--json")
    assert (found.code, [(e["outbox"], e["event_id"]) for e in found.json["events"]]) == (4, [("shop", one)])
    assert inline.run("trace", one, "--json").json["outbox"] == "shop"
    assert inline.run("trace", str(uuid4())).out.startswith("Unknown: no response from away")
    assert inline.run("trace", str(uuid4()), "--outbox", "shop").out.startswith("Not found")
    assert "add --before 3" in inline.run("find", "--limit", "1", "--outbox", "shop").out


@pytest.mark.parametrize("database_name", ["mysql", "postgres"], indirect=True)
def test_the_right_to_read_is_enough_to_look_and_not_to_repair(
    inline: Inline, database_name: str, database_url: str
) -> None:
    shop, user, url = Shop.made(database_url, ""), f"reader_{uuid4().hex[:12]}", make_url(database_url)
    (one,) = shop.place(1)
    shop.execute("DELETE FROM outbox_ready")
    mysql = database_name == "mysql"
    shop.execute(f"CREATE USER {user} {'IDENTIFIED BY' if mysql else 'PASSWORD'} 'x'")
    everything = f"{url.database}.*" if mysql else "ALL TABLES IN SCHEMA public"
    shop.execute(f"GRANT SELECT ON {everything} TO {user}")
    env = {"PILLARBOX_DATABASE": url.set(username=user, password="x").render_as_string(hide_password=False)}
    try:
        for command in (["find"], ["trace", one], ["reconcile"], ["requeue", "--dry-run"]):
            done = inline.run(*command, env=env)
            assert (one in done.out, done.code <= 1) == (True, True), done
        assert inline.run("requeue", env=env).says("PB-008").code == 6
    finally:
        shop.execute(f"REVOKE SELECT ON {everything} FROM {user}")
        shop.execute(f"DROP USER {user}")
