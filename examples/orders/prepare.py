"""Create what the services need before they start: tables, outboxes, inboxes, exchanges and queues."""

import subprocess
import sys

from sqlalchemy.orm import Session


def prepare(shelves: dict[str, int]) -> None:
    """Create any missing tables, exchanges and queues, and add the initial stock. It is safe to call this again."""
    from . import orders, stock  # These modules read the environment at import time.

    for service in (orders, stock):
        service.Base.metadata.create_all(service.engine)
        init = ["pillarbox", "--app", f"{service.__name__}:box", "init"]
        subprocess.run([sys.executable, "-m", *init], check=True, stdout=subprocess.DEVNULL)

    with Session(stock.engine) as session, session.begin():
        for item, free in shelves.items():
            if session.get(stock.Shelf, item) is None:
                session.add(stock.Shelf(item=item, free=free))
