"""Servers that exclude some databases from the binary log."""

from collections.abc import Callable

import pytest

from pillarbox.cdc.switching import use_log
from pillarbox.errors import LogMisconfiguredError
from services.layout import Layout
from services.mysql import MySQL, mariadb, mysql
from tests.integration.cdc.harness import open_cdc_harness
from tests.own_mysql import own_mysql

pytestmark = pytest.mark.services


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        (mysql, ["--binlog-do-db=pillarbox", "--binlog-do-db=shop_old", "--binlog-ignore-db=pillarbox"]),
        pytest.param(mysql, ["--binlog-ignore-db=shop", "--binlog-ignore-db=other"], marks=pytest.mark.long),
        pytest.param(mariadb, ["--binlog-do-db=pillarbox"], marks=pytest.mark.long),
    ],
)
def test_init_refuses_a_database_that_is_excluded_from_the_binary_log(
    kind: Callable[[Layout], MySQL], options: list[str]
) -> None:
    with own_mysql(*options, kind=kind) as server:
        server.execute("CREATE DATABASE shop")
        with open_cdc_harness(server.url.rpartition("/")[0] + "/shop", log=False) as excluded:
            with pytest.raises(LogMisconfiguredError, match=f"database shop .*{options[0][2:]}"):
                use_log(excluded.engine)
            assert excluded.count("outbox_cdc") == 0
        with open_cdc_harness(server.url) as included:
            included.add()
            assert included.drain() == [1]


@pytest.mark.long
def test_init_refuses_a_comma_separated_list_that_matches_no_database() -> None:
    with own_mysql("--binlog-do-db=pillarbox,shop") as server, open_cdc_harness(server.url, log=False) as harness:
        with pytest.raises(LogMisconfiguredError, match="separate binlog-do-db line"):
            use_log(harness.engine)
        assert harness.count("outbox_cdc") == 0
