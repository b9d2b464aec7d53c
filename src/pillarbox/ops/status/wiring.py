"""Create the monitor that `pillarbox status`, the dashboard and the metrics read."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING

from pillarbox.db.connections.credentials import Database, url_of
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.db.errors import require_sqlite_file
from pillarbox.errors import DatabaseError
from pillarbox.support.process.concurrency import MAX_THREADS
from pillarbox.wiring.brokers import resolve_broker
from pillarbox.wiring.databases import open_engine, resolve_database
from pillarbox.wiring.inboxes import open_other_inboxes

if TYPE_CHECKING:
    from pillarbox.ops.queries.snapshot import Backlog
    from pillarbox.ops.status.monitor import Monitor
    from pillarbox.support.config import Config


@contextmanager
def open_monitor(
    config: Config, inboxes: Sequence[Database] = (), configured: Iterable[Config] = ()
) -> Iterator[Monitor]:
    """Create a monitor for an outbox and for the consumer databases in ``inboxes``, without connecting.

    The monitor also looks for the outbox's consumers in the databases of all ``configured`` outboxes.
    """
    from pillarbox.ops.status.monitor import MONITOR_TIMEOUTS, Monitor

    require_sqlite_file(url_of(resolve_database(config)))
    with open_engine(config, pool_size=2, timeouts=MONITOR_TIMEOUTS) as engine, ExitStack() as stack:
        inbox_engines = [create_own_engine(inbox, pool_size=1, timeouts=MONITOR_TIMEOUTS) for inbox in inboxes]
        for inbox_engine in inbox_engines:
            stack.callback(inbox_engine.dispose)
            require_sqlite_file(inbox_engine.url)

        given_databases = [resolve_database(config), *inboxes]
        # The monitors of all outboxes may need the same inbox at once. A pool opens connections only when needed.
        with open_other_inboxes(
            configured, besides=given_databases, timeouts=MONITOR_TIMEOUTS, pool_size=MAX_THREADS
        ) as other_inboxes:
            yield Monitor(engine, inbox_engines, lambda: resolve_broker(config), other_inboxes)


def collect_backlog(config: Config, inboxes: Sequence[Database] = ()) -> Backlog:
    """Read the backlog for the metrics, on a new connection.

    If the database is unavailable, do not raise. Return an empty backlog with a finding.
    """
    from pillarbox.ops.queries.snapshot import Backlog
    from pillarbox.ops.status.diagnose.database import diagnose_database_error

    try:
        with open_monitor(config, inboxes) as monitor:
            return monitor.backlog()
    except DatabaseError as error:
        return Backlog(
            states={},
            holds={},
            oldest_age=None,
            relays=0,
            unowned=0,
            findings=[diagnose_database_error(error)],
            unread=["backlog"],
        )
