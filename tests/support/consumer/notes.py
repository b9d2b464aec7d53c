"""A mapped class for the harness's table, and the drivers on which the tests of handlers' sessions run."""

from typing import Any

import pytest
from sqlalchemy.orm import DeclarativeBase, Session

from pillarbox_lab.conformance.consumer_harness import effect

SYNC_DRIVERS = ["sqlite+pysqlite", "postgres+psycopg", "mysql+pymysql"]
ASYNC_DRIVERS = ["postgres+asyncpg", "mysql+asyncmy"]
on_sync_drivers = pytest.mark.parametrize("driver", SYNC_DRIVERS, indirect=True)
on_sync_servers = pytest.mark.parametrize("driver", SYNC_DRIVERS[1:], indirect=True)
on_async_drivers = pytest.mark.parametrize("driver", ASYNC_DRIVERS, indirect=True)
on_main_drivers = pytest.mark.parametrize("driver", [*SYNC_DRIVERS, *ASYNC_DRIVERS], indirect=True)


class Base(DeclarativeBase):
    pass


class Note(Base):
    __table__ = effect


def save(session: Session, note: str) -> Any:
    row = Note(event_id="", note=note)
    session.add(row)
    session.commit()
    session.refresh(row)
    return row
