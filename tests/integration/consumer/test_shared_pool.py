"""Consumers that share a SQLite engine must fit into its connection pool together."""

from pathlib import Path

import pytest
from sqlalchemy import create_engine

from pillarbox import Consumer, ConsumerSettings, install
from pillarbox.errors import InvalidConsumerError


def test_consumer_is_rejected_while_another_uses_the_rest_of_the_pool(sqlite_url: str, tmp_path: Path) -> None:
    engine = create_engine(sqlite_url, pool_size=3, max_overflow=0)
    install(engine)
    stock, mail = (
        Consumer(
            name,
            database=engine,
            broker=f"database+sqlite:///{tmp_path}/log.db",
            sources=["orders"],
            settings=ConsumerSettings(workers=2),
        )
        for name in ("stock", "mail")
    )
    for consumer in (stock, mail):
        consumer.on("order.placed")(lambda event: None)

    with (
        stock.start(),
        pytest.raises(InvalidConsumerError, match=r"4 workers.*other consumers.*pool_size=4"),
        mail.start(),
    ):
        pass
    with mail.start():
        pass
    engine.dispose()
