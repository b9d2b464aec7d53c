"""Row level security on PostgreSQL hides the outbox's rows from a relay whose role does not own the tables."""

from __future__ import annotations

import uuid
from collections.abc import Iterator

import pytest
from sqlalchemy import Engine, make_url, text

from pillarbox import Event, Outbox, install
from pillarbox.core.relay.sql.leases import add_missing_partitions
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.db.inspection import check_schema
from pillarbox.errors import AccessDeniedError


@pytest.fixture
def owner(postgres_url: str) -> Iterator[Engine]:
    engine = create_own_engine(postgres_url)
    install(engine)
    yield engine
    engine.dispose()


@pytest.fixture
def user(owner: Engine) -> Iterator[Engine]:
    """Yield an engine for a role that can read and write the tables but does not own them."""
    name = f"relay_{uuid.uuid4().hex[:12]}"
    with owner.begin() as connection:
        connection.execute(text(f"CREATE ROLE {name} LOGIN"))
        connection.execute(text(f"GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO {name}"))
        connection.execute(text(f"GRANT USAGE ON ALL SEQUENCES IN SCHEMA public TO {name}"))
    engine = create_own_engine(make_url(owner.url).set(username=name))
    yield engine
    engine.dispose()
    with owner.begin() as connection:
        connection.execute(text(f"DROP OWNED BY {name}"))
        connection.execute(text(f"DROP ROLE {name}"))


def test_row_level_security_is_named_as_the_cause_until_a_policy_allows_access(owner: Engine, user: Engine) -> None:
    with user.connect() as connection:
        check_schema(connection)
    for table in ("pillarbox_ready", "pillarbox_meta"):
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
            check_schema(connection)  # row level security does not apply to the table owner
            connection.execute(text(policy))
    for check in (
        check_schema,
        add_missing_partitions,
    ):  # the first runs at startup, the second while a relay is running
        with user.connect() as connection, pytest.raises(AccessDeniedError, match=r"hides the rows of pillarbox_meta"):
            check(connection)
    with owner.begin() as connection:
        for table in ("pillarbox_ready", "pillarbox_meta"):
            connection.execute(text(f"CREATE POLICY all_of_it ON {table} USING (true) WITH CHECK (true)"))
    with user.connect() as connection:
        check_schema(connection)
