"""The binary log stream uses private attributes of PyMySQL. These tests fail if an upgrade removes one."""

import pymysql
import pytest


@pytest.mark.parametrize("name", ["_execute_command", "_sock"])
def test_a_pymysql_connection_still_has_the_private_attribute(name: str) -> None:
    connection = pymysql.Connection(defer_connect=True)

    assert hasattr(connection, name), (
        f"PyMySQL no longer has Connection.{name}. Update pillarbox.db.drivers.private_pymysql."
    )
