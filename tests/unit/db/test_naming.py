"""A table prefix is applied to every outbox table, index and constraint name, and to nothing else."""

import pytest
from sqlalchemy import Table, UniqueConstraint

from pillarbox.core.outbox.sql.insert import render_sql
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.db.migrations.offline import ddl
from pillarbox.db.naming import MAX_PREFIX_LENGTH, NAMES, PLAIN, Naming, naming_of, strip_prefix, with_table_prefix
from pillarbox.db.schema import archive_metadata, inbox_metadata, outbox_metadata
from pillarbox.errors import InvalidTablePrefixError

SHOP = Naming("shop_")


def names_of(table: Table) -> set[str]:
    unique = {str(constraint.name) for constraint in table.constraints if isinstance(constraint, UniqueConstraint)}
    return {table.name, *(str(index.name) for index in table.indexes), *unique}


def test_every_table_index_and_constraint_of_an_outbox_is_known() -> None:
    tables = [*outbox_metadata.tables.values(), *archive_metadata.tables.values()]
    declared = set[str]().union(*map(names_of, tables))
    assert {*declared, "pillarbox_revision", "pillarbox_ready_partition"} == NAMES


@pytest.mark.parametrize("dialect", ["postgresql", "mysql", "sqlite"])
def test_no_column_shares_a_name_with_a_prefixed_object(dialect: str) -> None:
    tables = [*outbox_metadata.tables.values(), *archive_metadata.tables.values()]
    assert not NAMES & {column.name for table in tables for column in table.c}
    script = ddl(dialect, ["outbox"], table_prefix="shop_")
    assert script.replace("pillarbox_shop_", "pillarbox_") == ddl(dialect, ["outbox"])
    names = script.replace("starts_with(relname, 'pillarbox_')", "")  # Public grants are revoked for every prefix.
    assert names.count("pillarbox_") == names.count("pillarbox_shop_")


@pytest.mark.parametrize(
    ("sql", "translated"),
    [
        ("SELECT id FROM pillarbox_event", "SELECT id FROM pillarbox_shop_event"),
        ("pillarbox_event.id = `pillarbox_ready`.id", "pillarbox_shop_event.id = `pillarbox_shop_ready`.id"),
        ("'pillarbox_event'::regclass", "'pillarbox_shop_event'::regclass"),
        (
            "a.pillarbox_parked USE INDEX (pillarbox_parked_due)",
            "a.pillarbox_shop_parked USE INDEX (pillarbox_shop_parked_due)",
        ),
        ("pillarbox_archive_delivery, pillarbox_archive", "pillarbox_shop_archive_delivery, pillarbox_shop_archive"),
        ("pillarbox_shop_event pillarbox_billing_event", "pillarbox_shop_event pillarbox_billing_event"),
        ("pillarbox_event_p1, my_pillarbox_event, pillarbox_events, pillarbox_inbox_event",) * 2,
    ],
)
def test_whole_names_are_translated_once(sql: str, translated: str) -> None:
    assert SHOP(sql) == translated
    assert SHOP(translated) == translated
    assert PLAIN(sql) is sql


def test_long_statements_are_translated() -> None:
    values = ", ".join(["(?, ?)"] * 2_000)
    assert SHOP(f"INSERT INTO pillarbox_ready VALUES {values}") == f"INSERT INTO pillarbox_shop_ready VALUES {values}"


def test_rendered_sql_is_cached_per_text_and_prefix() -> None:
    sql = "SELECT event_id FROM pillarbox_event WHERE id = ?"
    assert render_sql(sql, "format", SHOP) == "SELECT event_id FROM pillarbox_shop_event WHERE id = %s"
    assert render_sql(sql, "format", SHOP) is render_sql(sql, "format", Naming("shop_"))
    assert render_sql(sql, "format", PLAIN) == "SELECT event_id FROM pillarbox_event WHERE id = %s"


@pytest.mark.parametrize(
    "prefix",
    ["Shop_", "1shop", "_shop", "shop-", "shop.", "shöp_", "shop", "a" * MAX_PREFIX_LENGTH + "_", "x; --", "a\n"],
)
def test_a_prefix_that_is_not_valid_on_every_server_is_refused(prefix: str) -> None:
    with pytest.raises(InvalidTablePrefixError, match="PB-033"):
        Naming(prefix)


def test_the_longest_prefix_leaves_room_for_every_name_on_every_server() -> None:
    longest = Naming("a" * (MAX_PREFIX_LENGTH - 1) + "_")
    made_by_postgresql = {f"{name}_pkey" for name in (*outbox_metadata.tables, *archive_metadata.tables)}
    made_by_postgresql.add("pillarbox_broker_partition_id_seq")
    assert max(len(longest.prefix + name) for name in NAMES | made_by_postgresql) <= 63


def test_no_valid_prefix_gives_a_name_that_the_inbox_or_another_outbox_has() -> None:
    inbox_names = set[str]().union(*map(names_of, inbox_metadata.tables.values()))
    words = {word for name in NAMES | inbox_names for word in name.split("_")} | {"shop"}
    owners = dict.fromkeys(inbox_names, "the inbox")
    for prefix in ("", *(f"{word}_" for word in words), *(f"{a}_{b}_" for a in words for b in words)):
        try:
            naming = Naming(prefix)
        except InvalidTablePrefixError:
            continue
        for name in NAMES:
            assert owners.setdefault(naming.name(name), prefix) == prefix
            assert strip_prefix(naming.name(name)) == name
    assert {strip_prefix(name) for name in inbox_names} == inbox_names


def test_lock_keys_differ_per_prefix_and_are_unchanged_without_one() -> None:
    assert PLAIN.postgres_lock(7) == 7
    assert len({Naming(prefix).postgres_lock(7) for prefix in ("", "a_", "b_")}) == 3
    assert -(2**63) <= SHOP.postgres_lock(7) < 2**63
    assert len({Naming(prefix).mysql_lock("pillarbox.") for prefix in ("", "a_", "b_")}) == 3


def test_an_engine_has_one_prefix() -> None:
    plain = create_own_engine("sqlite:///none.db")
    shop = with_table_prefix(plain, "shop_")
    assert (naming_of(plain).prefix, naming_of(shop).prefix) == ("", "shop_")
    assert with_table_prefix(plain, "") is plain
    assert with_table_prefix(shop, "shop_") is shop
    with pytest.raises(InvalidTablePrefixError, match="another engine"):
        with_table_prefix(shop, "billing_")


def test_the_reserved_words_of_a_prefix_never_change() -> None:
    """A new word would make an upgrade refuse a prefix that is in use."""
    refused = set()
    for word in {word for name in NAMES for word in name.split("_")} | {"inbox", "task"}:
        try:
            Naming(f"{word}_")
        except InvalidTablePrefixError:
            refused.add(word)
    assert refused == {"archive", "audit", "broker", "event", "hold", "inbox", "incident", "parked", "ready", "repair"}
