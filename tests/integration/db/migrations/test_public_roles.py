"""Supabase's default privileges give its public roles each new table. No way to migrate leaves those grants."""

from collections.abc import Iterator

import pytest
from sqlalchemy import Engine, create_engine

from pillarbox import install
from pillarbox.core.retention.sql.archive import create_archive
from pillarbox.db.migrations.offline import ddl
from pillarbox.ops.doctor import Options, examine
from pillarbox.support.config import Config
from services.access import fresh_database
from tests.support.databases.accounts import Accounts
from tests.support.databases.accounts import accounts as accounts
from tests.support.databases.migrations import execute, on_databases
from tests.support.databases.revisions import CURRENT, run_script

_CREATE_ROLE = "DO $$ BEGIN CREATE ROLE {}; EXCEPTION WHEN duplicate_object OR unique_violation THEN NULL; END $$"
_OPEN_TO_PUBLIC_ROLES = """
    SELECT DISTINCT relname FROM pg_class, unnest(ARRAY['anon', 'authenticated']) AS role
    WHERE relnamespace = 'public'::regnamespace AND relkind IN ('r', 'S')
        AND has_table_privilege(role, oid, 'SELECT, INSERT, UPDATE, DELETE')
"""


@pytest.fixture
def supabase(postgres_url: str) -> Iterator[Engine]:
    engine = create_engine(postgres_url)
    for role in ("anon", "authenticated"):  # Roles belong to the server, so other tests may be using them.
        execute(engine, _CREATE_ROLE.format(role))
    for kind in ("TABLES", "SEQUENCES", "FUNCTIONS"):
        execute(engine, f"ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT ALL ON {kind} TO anon, authenticated")
    execute(engine, "CREATE TABLE products (name text)")
    yield engine
    engine.dispose()


def list_open_tables(engine: Engine) -> list[str]:
    with engine.connect() as connection:
        return list(connection.exec_driver_sql(_OPEN_TO_PUBLIC_ROLES).scalars())


@pytest.mark.parametrize("since", [0, CURRENT - 1], ids=["new", "upgrade"])
@pytest.mark.parametrize("is_printed", [False, True], ids=["install", "printed"])
def test_a_migration_closes_only_pillarboxs_tables(
    supabase: Engine, postgres_url: str, since: int, is_printed: bool
) -> None:
    if since:
        install(supabase, revision=since, table_prefix="shop_")
        execute(supabase, "GRANT ALL ON ALL TABLES IN SCHEMA public TO anon")

    if is_printed:
        run_script(postgres_url, ddl("postgresql", since=since, table_prefix="shop_"))
    else:
        install(supabase, table_prefix="shop_")
    assert list_open_tables(supabase) == ["products"]


@on_databases("postgres")
def test_a_migration_leaves_other_roles_and_schemas_alone_and_revokes_what_was_passed_on(
    database_url: str, accounts: Accounts
) -> None:
    service = accounts.create("service")
    install(database_url, revision=CURRENT - 1)
    accounts.execute(
        *map(_CREATE_ROLE.format, ("anon", "authenticated")),
        "CREATE SCHEMA other CREATE TABLE pillarbox_event (id int)",
        f"GRANT SELECT ON pillarbox_event, other.pillarbox_event TO anon, {service} WITH GRANT OPTION",
        "SET ROLE anon",
        "GRANT SELECT ON pillarbox_event TO authenticated",
    )
    install(database_url)

    grants = [("anon", "public"), ("authenticated", "public"), ("anon", "other"), (service, "public")]
    can_read = ", ".join(f"has_table_privilege('{role}', '{name}.pillarbox_event', 'SELECT')" for role, name in grants)
    assert accounts.execute(f"SELECT {can_read}") == [(False, False, True, True)]


@on_databases("postgres")
def test_another_users_open_table_does_not_stop_a_migration(accounts: Accounts) -> None:
    user = accounts.create("shop")
    accounts.execute(
        _CREATE_ROLE.format("anon"),
        f"GRANT ALL ON SCHEMA public TO {user}",
        "CREATE TABLE pillarbox_other_event (id int)",
        "GRANT SELECT ON pillarbox_other_event TO anon",
    )
    install(accounts.connect(user))
    assert accounts.execute("SELECT has_table_privilege('anon', 'pillarbox_other_event', 'SELECT')") == [(True,)]


def test_the_archive_is_closed_when_it_is_created(supabase: Engine) -> None:
    install(supabase)
    with supabase.begin() as connection:
        create_archive(connection)
    assert list_open_tables(supabase) == ["products"]


def test_the_doctor_reports_each_later_grant_and_its_fix_removes_them(supabase: Engine, postgres_url: str) -> None:
    install(supabase)
    execute(supabase, "GRANT SELECT ON pillarbox_event TO anon")
    execute(supabase, "GRANT USAGE ON SEQUENCE pillarbox_event_id_seq TO authenticated")
    execute(supabase, "CREATE FUNCTION pillarbox_mark() RETURNS int LANGUAGE sql AS 'SELECT 1'")

    def check() -> tuple[str, list[str]]:
        (result,) = examine(Config(database=postgres_url), Options(only=["public-roles"])).results
        return str(result.verdict), [line for evidence in result.evidence for line in evidence.fix.splitlines()]

    verdict, statements = check()
    assert (verdict, len(statements)) == ("fail", 4)
    for statement in statements:
        execute(supabase, statement)
    assert check() == ("pass", [])


def test_the_doctor_also_looks_at_the_consumers_database(supabase: Engine, postgres_url: str) -> None:
    install(supabase, ["inbox"])
    execute(supabase, "GRANT SELECT ON pillarbox_inbox_parked TO anon")
    with fresh_database(postgres_url) as outbox_url:
        install(outbox_url)
        options = Options(only=["public-roles"], inbox=postgres_url)
        (result,) = examine(Config(database=outbox_url), options).results

    assert [each.fix for each in result.evidence if each.fix] == ["REVOKE ALL ON pillarbox_inbox_parked FROM anon;"]
