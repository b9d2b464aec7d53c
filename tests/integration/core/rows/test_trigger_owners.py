"""A trigger runs with another user's rights. Nobody can borrow them, and writes outlive the user who has migrated."""

from itertools import pairwise

import pytest
from sqlalchemy import Engine, event, text

from pillarbox import PillarboxError
from pillarbox.core.rows.installation import install_triggers, remove_publication, require_triggers
from pillarbox.db.migrations.triggers import drop_triggers, name_prefix
from pillarbox.db.naming import PLAIN
from pillarbox.ops.doctor import Options, examine
from pillarbox.ops.doctor.report import Verdict
from pillarbox.support.config import Config
from tests.support.cli.fixtures import inline as inline
from tests.support.cli.processes import Inline
from tests.support.databases.accounts import Accounts
from tests.support.databases.accounts import accounts as accounts
from tests.support.databases.migrations import on_databases
from tests.support.outbox.catalog import Base, Brand, Catalog, create_builder

FUNCTIONS = "FROM pg_proc WHERE proname LIKE 'pillarbox%'"


def run(engine: Engine, *statements: str) -> None:
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        for statement in statements:
            connection.execute(text(statement))


def migrate(catalog: Catalog, engine: Engine) -> str:
    return install_triggers([create_builder(catalog.box, engine)])[0]


def remove_triggers(catalog: Catalog) -> None:
    with catalog.engine.begin() as connection:
        drop_triggers(connection, PLAIN)


def create_owner(accounts: Accounts) -> str:
    owner = accounts.create("owner")
    tables = [name for (name,) in accounts.execute("SELECT tablename FROM pg_tables WHERE schemaname = 'public'")]
    accounts.execute(
        f"GRANT ALL ON SCHEMA public TO {owner}", *(f"ALTER TABLE {each} OWNER TO {owner}" for each in tables)
    )
    return owner


@on_databases("postgres")
def test_a_function_on_another_users_table_runs_none_of_that_users_code(create_catalog, accounts: Accounts) -> None:
    create_catalog(ignore=[Brand.name])
    analyst = accounts.create("analyst")
    accounts.execute(
        f"CREATE SCHEMA own AUTHORIZATION {analyst}", f"GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA public TO {analyst}"
    )
    statements = ["CREATE TABLE own.seen (who text)", "CREATE TYPE own.kind AS ENUM ('1', '2')"]
    for target in ("json", "jsonb", "text"):
        body = f"INSERT INTO own.seen VALUES (current_user) RETURNING CAST('1' AS {target})"
        statements += [
            f"CREATE FUNCTION own.to_{target}(own.kind) RETURNS {target} LANGUAGE sql AS $$ {body} $$",
            f"CREATE CAST (own.kind AS {target}) WITH FUNCTION own.to_{target}(own.kind) AS IMPLICIT",
        ]

    statements.append("CREATE TABLE own.items (id int, product_id int, name own.kind)")
    for (name,) in accounts.execute(f"SELECT proname {FUNCTIONS}"):
        writes = "INSERT OR UPDATE OR DELETE ON own.items FOR EACH ROW"
        statements.append(f"CREATE TRIGGER {name} AFTER {writes} EXECUTE FUNCTION {name}()")

    # The first types stay in this connection's plans, so the later writes take the function's second path.
    writes = ["INSERT INTO own.items VALUES ('1', '1', '1')", "UPDATE own.items SET id = '2'", "DELETE FROM own.items"]
    retype = "ALTER TABLE own.items ALTER id TYPE own.kind USING '1', ALTER product_id TYPE own.kind USING '1'"
    engine = accounts.connect(analyst)
    run(engine, *statements, *writes, retype, *writes)
    engine.dispose()
    run(engine, *writes, "ALTER TABLE own.items DROP id", "INSERT INTO own.items VALUES ('1', '1')")

    assert accounts.execute("SELECT who FROM own.seen") == []


@on_databases("postgres")
def test_the_functions_belong_to_the_tables_owner_and_get_no_default_grants(
    catalog: Catalog, accounts: Accounts
) -> None:
    remove_triggers(catalog)
    owner, person, anonymous = create_owner(accounts), accounts.create("person"), accounts.create("anon")
    accounts.execute(
        f"GRANT {owner} TO {person}",
        f"ALTER DEFAULT PRIVILEGES FOR ROLE {person} GRANT EXECUTE ON FUNCTIONS TO {anonymous}",
    )
    migrate(catalog, accounts.connect(person))
    accounts.execute(f"REVOKE {owner} FROM {person}")

    privileges = f"SELECT DISTINCT proowner::regrole::text, has_function_privilege('{anonymous}', oid, 'EXECUTE')"
    assert accounts.execute(f"{privileges} {FUNCTIONS}") == [(owner, False)]
    run(accounts.connect(owner), "UPDATE products SET name = 'after'")
    catalog.assert_exact()


@on_databases("postgres")
def test_a_function_calls_no_function_of_the_writers_search_path(catalog: Catalog) -> None:
    catalog.execute("CREATE FUNCTION concat(int) RETURNS text LANGUAGE plpgsql AS $$ BEGIN RAISE 'called'; END $$")
    catalog.engine.dispose()  # The connections have their plans already.
    catalog.execute("UPDATE products SET name = 'new'")
    catalog.assert_exact()


@on_databases("postgres")
def test_migrating_takes_over_the_functions_and_lets_a_tables_owner_add_partitions(
    catalog: Catalog, accounts: Accounts
) -> None:
    owner, former, shop = create_owner(accounts), accounts.create("former"), accounts.create("shop")
    accounts.execute(
        "DROP TABLE reviews",
        "CREATE TABLE reviews (id INT, product_id INT, stars INT) PARTITION BY LIST (id)",
        f"GRANT ALL ON pillarbox_marker TO {former}, {shop}",
        f"GRANT ALL ON SCHEMA public TO {shop}",
    )
    catalog.box.install()
    accounts.execute(f"ALTER TABLE reviews OWNER TO {shop}")
    assert "repaired 2" in migrate(catalog, catalog.engine)
    run(accounts.connect(shop), "CREATE TABLE first_reviews PARTITION OF reviews FOR VALUES IN (1)")

    ((name,),) = accounts.execute("SELECT min(tgname::text) FROM pg_trigger WHERE tgname LIKE 'pillarbox%row%'")
    accounts.execute(f"ALTER FUNCTION {name} OWNER TO {former}", f"GRANT EXECUTE ON FUNCTION {name} TO {owner}")
    with catalog.engine.begin() as connection:  # This call only adds triggers.
        assert "changed none" in catalog.box.install_triggers(connection)[0]

    assert "repaired 1" in migrate(catalog, catalog.engine)
    assert accounts.execute(f"SELECT DISTINCT proowner::regrole::text {FUNCTIONS}") == [(owner,)]


@on_databases("postgres")
def test_the_owner_of_only_the_applications_tables_can_install_the_triggers(
    catalog: Catalog, accounts: Accounts
) -> None:
    remove_triggers(catalog)
    shop = accounts.create("shop")
    accounts.execute(
        f"GRANT ALL ON SCHEMA public TO {shop}",
        *(f"GRANT ALL ON ALL {kind} IN SCHEMA public TO {shop}" for kind in ("TABLES", "SEQUENCES")),
        *(f"ALTER TABLE {table} OWNER TO {shop}" for table in Base.metadata.tables),
    )
    migrate(catalog, accounts.connect(shop))

    assert "changed none" in migrate(catalog, accounts.connect(shop))
    assert accounts.execute(f"SELECT DISTINCT proowner::regrole::text {FUNCTIONS}") == [(shop,)]


@on_databases("postgres")
def test_a_function_whose_owner_cannot_insert_markers_fails_no_write_and_is_repaired(
    catalog: Catalog, accounts: Accounts
) -> None:
    former = accounts.create("former")
    for (name,) in accounts.execute(f"SELECT proname {FUNCTIONS}"):
        accounts.execute(f"ALTER FUNCTION {name} OWNER TO {former}")

    catalog.execute("UPDATE products SET name = 'missed'")
    with pytest.raises(PillarboxError, match="PB-210"):
        require_triggers(catalog.builder)

    catalog.box.install()
    accounts.drop(former)
    catalog.assert_exact()


@on_databases("postgres")
def test_an_outdated_function_of_a_former_user_loses_its_trigger_and_is_reported(
    catalog: Catalog, accounts: Accounts
) -> None:
    remove_triggers(catalog)
    owner, former = create_owner(accounts), accounts.create("former")
    name = name_prefix(PLAIN, "products") + "0" * 16
    accounts.execute(
        f"CREATE FUNCTION {name}() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'denied'; END $$",
        f"CREATE TRIGGER {name} AFTER UPDATE ON products FOR EACH ROW EXECUTE FUNCTION {name}()",
        f"ALTER FUNCTION {name} OWNER TO {former}",
    )
    with pytest.raises(PillarboxError, match=f"PB-210.*{name}"):
        migrate(catalog, accounts.connect(owner))

    catalog.execute("UPDATE products SET name = 'works'")
    assert "dropped 1" in migrate(catalog, catalog.engine)
    catalog.assert_exact()


@pytest.mark.matrix("each_case_and_database")
@on_databases("mysql", "mysql57", "mariadb")
def test_migrating_repairs_the_triggers_of_a_dropped_user(catalog: Catalog, accounts: Accounts) -> None:
    former = accounts.create("former")
    accounts.execute(f"GRANT SELECT, INSERT, TRIGGER ON {accounts.database}.* TO {former}")
    accounts.allow_triggers(former)
    assert "repaired" in migrate(catalog, accounts.connect(former))
    assert "changed none" in migrate(catalog, accounts.connect(former))

    accounts.drop(former)
    assert "repaired" in migrate(catalog, catalog.engine)
    catalog.execute("UPDATE products SET name = 'works'", "DELETE FROM tags")
    catalog.assert_exact()


@pytest.mark.matrix("each_case")
@on_databases("mysql", "mariadb")
@pytest.mark.parametrize("lacking", ["SELECT", "SUPER"])
def test_a_user_who_cannot_replace_the_triggers_leaves_them_working(
    catalog: Catalog, accounts: Accounts, lacking: str
) -> None:
    user = accounts.create("migrator")
    accounts.execute(f"GRANT INSERT, TRIGGER ON {accounts.database}.* TO {user}")
    accounts.execute(*(f"GRANT SELECT ON pillarbox_{table} TO {user}" for table in ("publication", "marker")))
    if lacking == "SELECT":
        accounts.allow_triggers(user)
    else:
        accounts.execute(f"GRANT SELECT ON {accounts.database}.* TO {user}")

    if lacking == "SELECT":
        with pytest.raises(PillarboxError, match=r"PB-210"):
            migrate(catalog, accounts.connect(user))
    else:  # An administrator has installed them.
        assert "could not take over" in migrate(catalog, accounts.connect(user))

    require_triggers(catalog.builder)
    catalog.execute("UPDATE products SET name = 'works'", "DELETE FROM reviews")
    catalog.assert_exact()


@on_databases("mariadb")
@pytest.mark.parametrize("own_privileges", ["USAGE", "SELECT, TRIGGER"])
def test_privileges_from_a_role_leave_no_trigger_that_fails(
    catalog: Catalog, accounts: Accounts, own_privileges: str
) -> None:
    remove_triggers(catalog)
    user, role = accounts.create("migrator"), accounts.create("deployers", "ROLE")
    accounts.execute(
        f"GRANT ALL ON {accounts.database}.* TO {role}",
        f"GRANT {own_privileges} ON {accounts.database}.* TO {user}",
        f"GRANT {role} TO {user}",
        f"SET DEFAULT ROLE {role} FOR {user}",
    )
    accounts.allow_triggers(user)
    engine = accounts.connect(user)

    if own_privileges != "USAGE":
        with pytest.raises(PillarboxError, match="PB-210") as refusal:
            migrate(catalog, engine)
        catalog.execute("UPDATE products SET name = 'before'")
        accounts.execute(refusal.value.fix.split("`", 1)[1].rpartition("`")[0])
        engine.dispose()

    migrate(catalog, engine)
    assert "changed none" in migrate(catalog, engine)
    run(engine, "DELETE FROM links")  # The connection has its role again.
    if own_privileges == "USAGE":
        accounts.drop(user)

    (check,) = examine(Config(database=catalog.url), Options(only=["published-rows"])).results
    assert [each.verdict for each in check.evidence if "definer" in each.text] == [Verdict.PASS], check
    catalog.execute("UPDATE products SET name = 'after'")
    catalog.assert_exact()


@on_databases("mysql")
def test_a_role_that_only_the_session_has_activated_leaves_no_trigger_that_fails(
    catalog: Catalog, accounts: Accounts
) -> None:
    remove_triggers(catalog)
    user, role = accounts.create("migrator"), accounts.create("deployers", "ROLE")
    accounts.execute(f"GRANT ALL ON {accounts.database}.* TO {role}", f"GRANT {role} TO {user}")
    accounts.execute(f"GRANT SELECT ON {accounts.database}.* TO {user}")
    accounts.allow_triggers(user)
    engine = accounts.connect(user, connect_args={"init_command": f"SET ROLE {role}"})
    with pytest.raises(PillarboxError, match="PB-210"):
        migrate(catalog, engine)
    run(engine, "UPDATE products SET name = 'before'")

    accounts.execute(f"SET DEFAULT ROLE {role} TO {user}")
    migrate(catalog, engine)
    catalog.execute("UPDATE products SET name = 'after'")
    catalog.assert_exact()


@on_databases("mysql")
def test_the_database_is_selected_again_after_each_change_of_role(catalog: Catalog, accounts: Accounts) -> None:
    """MySQL 8.0 otherwise ignores the user's privileges on it. Without a role, nothing needs to change."""
    user, role = accounts.create("migrator"), accounts.create("deployers", "ROLE")
    accounts.execute(f"GRANT ALL ON {accounts.database}.* TO {user}")

    def list_changes() -> set[tuple[str, str]]:
        engine, sent = accounts.connect(user), []
        event.listen(engine, "before_cursor_execute", lambda _connection, _cursor, sql, *_: sent.append(sql))
        migrate(catalog, engine)
        return set(pairwise(sql[:3] for sql in sent if sql.startswith(("SET ROLE", "USE"))))

    assert list_changes() == set()
    accounts.execute(f"GRANT {role} TO {user}", f"SET DEFAULT ROLE {role} TO {user}")
    assert list_changes() == {("SET", "USE"), ("USE", "SET")}


@on_databases("mariadb", "mysql57")
def test_looking_for_triggers_opens_no_other_database(catalog: Catalog) -> None:
    sent: list[str] = []
    event.listen(Engine, "before_cursor_execute", record := lambda _connection, _cursor, sql, *_: sent.append(sql))
    try:
        migrate(catalog, catalog.engine)
        examine(Config(database=catalog.url), Options(only=["published-rows"]))
    finally:
        event.remove(Engine, "before_cursor_execute", record)

    queries = {sql.replace("%s", "''") for sql in sent if "information_schema.triggers" in sql}
    assert {catalog.execute(f"EXPLAIN {sql}")[0][-1].count("Scanned 1 database") for sql in queries} == {1}


@on_databases("mysql")
def test_a_role_that_only_the_session_has_activated_can_unpublish(catalog: Catalog, accounts: Accounts) -> None:
    user, role = accounts.create("migrator"), accounts.create("deployers", "ROLE")
    accounts.execute(f"GRANT ALL ON {accounts.database}.* TO {role}", f"GRANT {role} TO {user}")
    accounts.execute(f"GRANT SELECT ON {accounts.database}.* TO {user}")
    engine = accounts.connect(user, connect_args={"init_command": f"SET ROLE {role}"})

    assert remove_publication(engine.begin, PLAIN, "products")

    assert not accounts.execute("SELECT 1 FROM information_schema.triggers WHERE trigger_schema = DATABASE()")


def record_state(catalog: Catalog) -> None:
    """Store the triggers' state, as a running relay does."""
    state = require_triggers(catalog.builder)
    with catalog.engine.begin() as connection:
        catalog.builder.tables(connection).write_trigger_state(state)


@pytest.mark.matrix("each_case")
@on_databases("mysql", "mysql57", "mariadb")
@pytest.mark.parametrize(("visible", "has_relay"), [([], True), (["products"], True), ([], False)], ids=str)
def test_unpublish_refuses_a_user_who_cannot_see_all_triggers(
    catalog: Catalog, accounts: Accounts, inline: Inline, visible: list[str], has_relay: bool
) -> None:
    if has_relay:
        record_state(catalog)
    user = accounts.create("operator")
    grants = [f"GRANT TRIGGER ON {table} TO {user}" for table in visible]
    accounts.execute(f"GRANT SELECT, INSERT, UPDATE, DELETE ON {accounts.database}.* TO {user}", *grants)
    url = accounts.connect(user).url.render_as_string(hide_password=False)

    assert inline.run("unpublish", "products", "--yes", "--database", url).code != 0
    require_triggers(catalog.builder)
    catalog.execute("UPDATE products SET name = 'still published'")
    catalog.assert_exact()

    assert inline.run("unpublish", "products", "--yes", "--database", catalog.url).code == 0
    catalog.execute("UPDATE products SET name = 'private'")
    assert not catalog.execute("SELECT 1 FROM pillarbox_marker")


@on_databases("mysql", "mysql57", "mariadb")
def test_unpublish_needs_no_trigger_privilege_once_the_triggers_are_gone(catalog: Catalog, accounts: Accounts) -> None:
    record_state(catalog)
    remove_triggers(catalog)
    user = accounts.create("operator")
    accounts.execute(f"GRANT SELECT, DELETE ON {accounts.database}.* TO {user}")

    assert remove_publication(accounts.connect(user).begin, PLAIN, "products") == 0
    assert not catalog.execute("SELECT 1 FROM pillarbox_ledger")


@on_databases("mysql", "mysql57", "mariadb")
def test_without_triggers_and_their_names_only_the_privilege_shows_that_none_is_hidden(
    catalog: Catalog, accounts: Accounts
) -> None:
    remove_triggers(catalog)
    user = accounts.create("operator")
    accounts.execute(f"GRANT SELECT, DELETE ON {accounts.database}.* TO {user}")
    accounts.allow_triggers(user)

    with pytest.raises(PillarboxError, match="PB-210"):
        remove_publication(accounts.connect(user).begin, PLAIN, "products")
    assert remove_publication(catalog.engine.begin, PLAIN, "products") == 0


@on_databases("mysql")
def test_a_user_who_cannot_see_the_triggers_is_told_that_they_were_not_checked(
    catalog: Catalog, accounts: Accounts
) -> None:
    user = accounts.create("migrator")
    accounts.execute(f"GRANT SELECT, INSERT ON {accounts.database}.* TO {user}")
    assert "lacks the TRIGGER privilege" in migrate(catalog, accounts.connect(user))
