"""Write a module with a consumer, for `pillarbox consume` to load."""

import textwrap

from tests.support.cli.processes import Cli
from tests.support.cli.shop import Shop

MODULE = """
    import time
    from pillarbox import Consumer, ConsumerSettings, Received

    consumer = Consumer(
        "stock", database={database!r}, broker={broker!r}, sources=["orders"],
        settings=ConsumerSettings(shutdown_timeout={shutdown_timeout}),
    )

    @consumer.on("order.created")
    def reserve(event: Received) -> None:
        print("applied", event.payload["n"], flush=True)
        time.sleep({seconds})
"""


def write_consumer_module(cli: Cli, shop: Shop, *, seconds: float = 0, shutdown_timeout: float = 10) -> None:
    text = MODULE.format(database=shop.database, broker=shop.broker, seconds=seconds, shutdown_timeout=shutdown_timeout)
    (cli.folder / "stock.py").write_text(textwrap.dedent(text), encoding="utf-8")
