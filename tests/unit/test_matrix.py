"""What ``make test-integration`` leaves to ``make long``."""

import pytest

from tests.matrix import redundant

SERVERS = ["sqlite", "postgres-psycopg", "postgres-psycopg2", "mysql-pymysql", "mysql57", "mariadb102"]


def kept(file: str, servers: list[str]) -> set[tuple[str, str]]:
    corners = {f"tests/{file}::test_it[{case}-{server}]": (case, server) for case in "ab" for server in servers}
    return {corners[one] for one in corners.keys() - redundant(corners)}


@pytest.mark.parametrize("file", ["conformance/test_stores.py", "integration/test_new.py"])
def test_contracts_and_what_no_rule_names_run_whole(file: str) -> None:
    assert len(kept(file, SERVERS)) == 12


def test_what_differs_between_versions_stays_on_the_old_servers() -> None:
    found = kept("integration/outbox/test_migration.py", SERVERS)
    assert {server for _, server in found} == set(SERVERS) - {"postgres-psycopg2"}
    assert {case for case, _ in found} == {"a", "b"}


def test_each_case_stays_on_both_families() -> None:
    both = {(case, server) for case in "ab" for server in ("postgres-psycopg", "mysql-pymysql")}
    assert kept("integration/outbox/test_view.py", SERVERS) == both


def test_a_test_for_an_old_server_alone_stays() -> None:
    assert kept("integration/outbox/test_view.py", ["mysql57"]) == {("a", "mysql57"), ("b", "mysql57")}


def test_servers_take_turns_where_each_corner_starts_processes() -> None:
    assert kept("crash/test_kill_points.py", SERVERS) == {("a", "postgres-psycopg"), ("b", "mysql-pymysql")}
