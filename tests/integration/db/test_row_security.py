"""PostgreSQL: somebody switches row level security on for every table, and the relay's user owns none."""

from __future__ import annotations

import uuid
from collections.abc import Iterator

import pytest
from sqlalchemy import Engine, make_url, text

from pillarbox import Event, Outbox, install
from pillarbox.db.engines import relay_engine
from pillarbox.db.inspection import check_schema
from pillarbox.errors import AccessDeniedError
from pillarbox.relay.polling.leases import add_missing_partitions


@pytest.fixture
def owner(postgres_url: str) -> Iterator[Engine]:
    engine = relay_engine(postgres_url)
    install(engine)
    yield engine
    engine.dispose()


@pytest.fixture
def user(owner: Engine) -> Iterator[Engine]:
    """A role that may read and write."""
    name = f"relay_{uuid.uuid4().hex[:12]}"
    with owner.begin() as connection:
        connection.execute(text(f"CREATE ROLE {name} LOGIN"))
        connection.execute(text(f"GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO {name}"))
        connection.execute(text(f"GRANT USAGE ON ALL SEQUENCES IN SCHEMA public TO {name}"))
    engine = relay_engine(make_url(owner.url).set(username=name))
    yield engine
    engine.dispose()
    with owner.begin() as connection:
        connection.execute(text(f"DROP OWNED BY {name}"))
        connection.execute(text(f"DROP ROLE {name}"))


def test_hidden_rows_are_named_as_the_reason_until_a_policy_shows_them(owner: Engine, user: Engine) -> None:
    with user.connect() as connection:
        check_schema(connection)
    for table in ("outbox_ready", "outbox_meta"):
        with owner.begin() as connection:
            connection.execute(text(f"ALTER TABLE {table} ENABLE ROW LEVEL SECURITY"))
        with user.connect() as connection:
            with pytest.raises(
                AccessDeniedError, match=rf"PB-008.*[Rr]ow level security hides.*{table}.*user relay_.*POLICY"
            ):
                check_schema(connection)
            with pytest.raises(AccessDeniedError, match="PB-008"):
                Outbox().add(connection, Event({}, type="t"), to="orders")
        policy = f"CREATE POLICY nobody ON {table} USING (false)"
        with owner.begin() as connection:
            check_schema(connection)  # who owns the tables sees them
            connection.execute(text(policy))
    for look in (check_schema, add_missing_partitions):  # at the start, and while a relay runs
        with user.connect() as connection, pytest.raises(AccessDeniedError, match=r"hides the rows of outbox_meta"):
            look(connection)
    with owner.begin() as connection:
        for table in ("outbox_ready", "outbox_meta"):
            connection.execute(text(f"CREATE POLICY all_of_it ON {table} USING (true) WITH CHECK (true)"))
    with user.connect() as connection:
        check_schema(connection)
