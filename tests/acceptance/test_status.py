"""`pillarbox status` shows how many events are in each state."""

import json
import re

import pytest

from pillarbox.db.connections.engines import create_own_engine
from tests.support.cli.processes import Cli, Inline
from tests.support.cli.shop import Shop


def test_status_shows_counts_by_state_and_the_age_of_the_oldest_event(inline: Inline, shop: Shop) -> None:
    empty = inline.run("status", "--json", env=shop.env).json
    assert empty["relay"]["counts"] == {"PENDING": 0, "PROCESSING": 0, "RETRY": 0, "SENT": 0, "DEAD": 0}
    assert (empty["waiting"], empty["oldest_age_seconds"]) == (0, None)

    shop.add_events(3)
    shop.dead_letter_all()
    shop.add_events(4)
    status = inline.run("status", "--json", env=shop.env).json
    assert (status["relay"]["counts"]["PENDING"], status["relay"]["counts"]["DEAD"], status["waiting"]) == (4, 3, 4)
    assert 0 <= status["oldest_age_seconds"] < 60

    table = inline.run("status", env=shop.env)
    assert re.search(r"dead letters +oldest waiting *\n relay +4 +0 +0 +3 ", table.out), table.out


@pytest.mark.long
def test_status_watch_shows_changes_until_it_is_interrupted(cli: Cli, shop: Shop) -> None:
    with cli.started("status", "--watch", "0.1", "--json", env=shop.env) as process:
        process.until(lambda: '"PENDING": 0' in process.out)
        shop.add_events(2)
        process.until(lambda: '"PENDING": 2' in process.out)
        process.interrupt()
        result = process.ended()
    assert result.code == 130
    result.assert_stderr()
    assert all(json.loads(line) for line in result.out.splitlines())


@pytest.mark.long
def test_status_watch_into_a_pipe_prints_one_table_after_the_other(cli: Cli, shop: Shop) -> None:
    with cli.started("status", "--watch", "0.1", env=shop.env) as process:
        process.until(lambda: process.out.count("oldest waiting") >= 3)
        process.interrupt()
        assert process.ended().code == 130


def test_read_only_commands_take_no_write_lock(inline: Inline, shop: Shop) -> None:
    engine = create_own_engine(shop.database)
    with engine.begin():  # SQLite: holds the write lock
        assert inline.run("status", env=shop.env).code == 0
        assert inline.run("failures", "list", env=shop.env).code == 0
    engine.dispose()
