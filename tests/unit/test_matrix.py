"""The strategies that select which combinations of a test matrix run in CI."""

from collections import Counter

from tests.support.plugins.matrix import select, select_in_file

DATABASES = ["sqlite", "postgres-psycopg", "postgres-psycopg2", "mysql-pymysql", "mysql57", "mariadb102"]


def selected(strategy: str, databases: list[str]) -> set[tuple[str, str]]:
    combinations = {f"{case}-{database}": (case, database) for case in "ab" for database in databases}
    return {combinations[parameter_id] for parameter_id in select(combinations, strategy, Counter())}


def test_each_case_and_database_includes_the_old_versions() -> None:
    runs = selected("each_case_and_database", DATABASES)
    assert {database for _, database in runs} == set(DATABASES) - {"postgres-psycopg2"}
    assert {case for case, _ in runs} == {"a", "b"}


def test_a_test_for_an_old_version_only_still_runs() -> None:
    assert selected("each_case_on_mysql_and_postgres", ["mysql57"]) == {("a", "mysql57"), ("b", "mysql57")}


def test_databases_take_turns_when_each_case_runs_once() -> None:
    assert selected("each_case", DATABASES) == {("a", "postgres-psycopg"), ("b", "mysql-pymysql")}


def test_each_case_on_sqlite_leaves_out_the_servers() -> None:
    assert selected("each_case_on_sqlite", DATABASES) == {("a", "sqlite"), ("b", "sqlite")}


def test_cases_take_turns_on_both_dialects_and_a_single_case_runs_on_both() -> None:
    assert selected("each_case_on_mysql_and_postgres", DATABASES) == {("a", "postgres-psycopg"), ("b", "mysql-pymysql")}
    assert select(DATABASES, "each_case_on_mysql_and_postgres", Counter()) == {"postgres-psycopg", "mysql-pymysql"}


def test_every_version_and_driver_runs_once_in_a_file_of_unmarked_tests() -> None:
    tests = dict.fromkeys(["first", "second"], ("each_case", DATABASES))
    runs = select_in_file(tests, unmarked=tests)
    assert sorted([*runs["first"], *runs["second"]]) == sorted(DATABASES)
    assert select_in_file(tests, unmarked=()) == {"first": {"postgres-psycopg"}, "second": {"mysql-pymysql"}}
