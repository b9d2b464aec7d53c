"""Create what the services need before they start: tables, outboxes, inboxes, exchanges and queues."""

import pika
from sqlalchemy.orm import Session

from . import settings

EXCHANGES = {"orders": settings.PLACED_QUEUE, "stock": settings.DECIDED_QUEUE}


def prepare(shelves: dict[str, int]) -> None:
    """Create any missing tables, exchanges and queues, and add the initial stock. It is safe to call this again."""
    from . import orders, stock  # These modules read the environment at import time.

    for service in (orders, stock):
        service.Base.metadata.create_all(service.engine)
        service.pillarbox.install()
    with Session(stock.engine) as session, session.begin():
        for item, free in shelves.items():
            if session.get(stock.Shelf, item) is None:
                session.add(stock.Shelf(item=item, free=free))
    url = settings.broker().partition("?")[0]  # pika does not know Pillarbox's URL options.
    connection = pika.Connection(pika.URLParameters(url))
    channel = connection.channel()
    for exchange, queue in EXCHANGES.items():
        channel.exchange_declare(exchange, "topic", durable=True)
        # A quorum queue confirms a message once a majority of nodes has it. It also works on a single node.
        channel.queue_declare(
            queue, durable=True, arguments={"x-queue-type": "quorum", "x-single-active-consumer": True}
        )
        channel.queue_bind(queue, exchange, "#")
    connection.close()
