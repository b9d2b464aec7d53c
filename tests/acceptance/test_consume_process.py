"""`pillarbox consume module:consumer` as a real process."""

import signal
import textwrap

from tests.acceptance.processes import Cli
from tests.acceptance.shop import Shop

MODULE = """
    import time
    from pillarbox import Consumer, ConsumerSettings, Received

    consumer = Consumer(
        "stock", database={database!r}, broker={broker!r}, sources=["orders"],
        settings=ConsumerSettings(shutdown_timeout={drain}),
    )

    @consumer.on("order.created")
    def reserve(event: Received) -> None:
        print("applied", event.payload["n"], flush=True)
        time.sleep({seconds})
"""


def module(cli: Cli, shop: Shop, *, seconds: float = 0, drain: float = 10) -> None:
    text = MODULE.format(database=shop.database, broker=shop.broker, seconds=seconds, drain=drain)
    (cli.folder / "stock.py").write_text(textwrap.dedent(text), encoding="utf-8")


def test_a_consumer_applies_what_the_relay_sent_and_ends_on_a_signal(cli: Cli, shop: Shop) -> None:
    module(cli, shop)
    shop.place(20)
    assert cli.run("relay", "--until-empty", env=shop.env).code == 0
    with cli.started("consume", "stock:consumer", "--json") as consumer:
        consumer.until(lambda: shop.rows("SELECT COUNT(*) FROM inbox_event WHERE consumer = 'stock'") == [(20,)])
        consumer.process.send_signal(signal.SIGTERM)
        ended = consumer.ended()
    assert ended.code == 0, ended.err
    assert '"applied": 20' in ended.out
    ended.says("consumer stock: reading orders")


def test_a_handler_that_takes_too_long_is_rolled_back_and_the_exit_code_says_so(cli: Cli, shop: Shop) -> None:
    module(cli, shop, seconds=30, drain=0.3)
    shop.place(1)
    assert cli.run("relay", "--until-empty", env=shop.env).code == 0
    with cli.started("consume", "stock:consumer") as consumer:
        consumer.until(lambda: "applied 0" in consumer.out)
        consumer.process.send_signal(signal.SIGTERM)
        ended = consumer.ended()
    assert ended.code == 1
    ended.says("rolled back")
    assert shop.rows("SELECT COUNT(*) FROM inbox_event") == [(0,)]


def test_a_thread_that_a_handler_left_does_not_keep_the_process(cli: Cli, shop: Shop) -> None:
    module(cli, shop)
    text = (cli.folder / "stock.py").read_text(encoding="utf-8")
    text += "    import threading\n    threading.Thread(target=time.sleep, args=(600,), name='left').start()\n"
    text += "import pillarbox.cli.commands.consume as command\ncommand._WAIT_FOR_THREADS = 0.2\n"
    (cli.folder / "stock.py").write_text(text, encoding="utf-8")
    shop.place(1)
    assert cli.run("relay", "--until-empty", env=shop.env).code == 0
    with cli.started("consume", "stock:consumer") as consumer:
        consumer.until(lambda: "applied 0" in consumer.out)
        consumer.process.send_signal(signal.SIGTERM)
        ended = consumer.ended()
    assert ended.code == 0
    ended.says("are still running: left", "applied 1")


def test_wrong_usage_ends_it_with_a_sentence(cli: Cli) -> None:
    module(cli, Shop("nonsense", f"embedded:///{cli.folder / 'log.db'}"))
    refused = cli.run("consume", "stock:consumer")
    assert refused.code == 3, refused.err
    refused.says("[PB-002]")


def test_a_consumer_that_is_started_before_its_tables_waits_for_them(cli: Cli, shop: Shop) -> None:
    inbox = "sqlite:///stock.db"
    module(cli, Shop(inbox, shop.broker))
    shop.place(1)
    assert cli.run("relay", "--until-empty", env=shop.env).code == 0
    with cli.started("consume", "stock:consumer") as consumer:
        consumer.wait_for("[PB-006]")
        assert cli.run("init", "--part", "inbox", "--database", inbox).code == 0
        consumer.until(lambda: "applied 0" in consumer.out)
