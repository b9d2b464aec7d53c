"""Nothing calls the tables current if a table or column is missing, and the error's remedy works."""

import re
import shlex

import pytest

from pillarbox import Consumer, Received, install
from pillarbox.errors import SchemaMismatchError
from tests.support.cli.processes import Inline
from tests.support.databases.migrations import on_databases
from tests.support.databases.revisions import run_script

DAMAGE = {
    "the column pillarbox_shop_receipt.broker_offset": "ALTER TABLE pillarbox_shop_receipt DROP COLUMN broker_offset",
    "the table pillarbox_shop_hold": "DROP TABLE pillarbox_shop_hold",
    "the table pillarbox_inbox_erasure": "DROP TABLE pillarbox_inbox_erasure",
}


def start_consumer(url: str) -> None:
    consumer = Consumer("stock", database=url, broker="database", sources=["orders"])

    @consumer.on("order.placed")
    def reserve(event: Received) -> None:
        pass

    with consumer.start(60):
        pass


@pytest.mark.long
@on_databases("sqlite", "postgres", "mysql")
@pytest.mark.parametrize("missing", DAMAGE)
def test_the_commands_name_what_is_missing_until_the_remedy_is_followed(
    database_url: str, inline: Inline, missing: str
) -> None:
    install(database_url, table_prefix="shop_")
    run_script(database_url, DAMAGE[missing])
    env = {"PILLARBOX_DATABASE": database_url, "PILLARBOX_TABLE_PREFIX": "shop_", "PILLARBOX_BROKER": "database"}

    commands = ["init", "doctor"] if "inbox" in missing else ["init", "doctor", "relay --until-empty"]
    for command in commands:
        result = inline.run(*command.split(), env=env)
        assert result.code != 0, command
        assert f"lacks {missing}." in " ".join((result.out + result.err).split()), command

    with pytest.raises(SchemaMismatchError) as raised:
        install(database_url, table_prefix="shop_")
    sql, init = re.findall("`(.*?)`", raised.value.fix)
    run_script(database_url, f"{sql} COMMIT;" if database_url.startswith("mysql") else sql)
    assert inline.run(*shlex.split(init)[1:-1], database_url).code == 0
    assert inline.run("init", env=env).out.count("is up to date") == 2
    assert inline.run("relay", "--until-empty", env=env).code == 0


@on_databases("sqlite", "postgres", "mysql")
def test_a_consumer_does_not_start_without_a_column_whose_values_only_a_backup_has(database_url: str) -> None:
    install(database_url)
    run_script(database_url, "ALTER TABLE pillarbox_inbox_effect RENAME COLUMN token TO claim")
    with pytest.raises(SchemaMismatchError, match=r"lacks the column pillarbox_inbox_effect\.token") as raised:
        start_consumer(database_url)
    assert raised.value.fix == "Rename back what was renamed, or restore it from a backup."

    run_script(database_url, "ALTER TABLE pillarbox_inbox_effect RENAME COLUMN claim TO token")
    start_consumer(database_url)


def test_a_consumer_does_not_start_without_the_revision_table(sqlite_url: str) -> None:
    install(sqlite_url)
    run_script(sqlite_url, "DROP TABLE pillarbox_inbox_revision")
    with pytest.raises(SchemaMismatchError, match="has revision 0"):
        start_consumer(sqlite_url)

    install(sqlite_url)
    start_consumer(sqlite_url)
