"""Which relays `pillarbox relay` runs, and when it restarts them."""

from __future__ import annotations

import pytest

from pillarbox.cli.relay_runner import RestartBackoff, plan_relays
from pillarbox.config import Config, OutboxConfig, RelayConfig
from pillarbox.errors import ConfigError, InvalidUrlError

POSTGRES, MYSQL = "postgresql://app@db/shop", "mysql://app@db/shop"


def config(**more: object) -> Config:
    return Config(**({"database": POSTGRES, "broker": "kafka://k:1"} | more))  # type: ignore[arg-type]


# Which relays -----------------------------------------------------------------------------------------------------


def test_one_outbox_is_one_relay_with_the_name_that_was_given() -> None:
    (one,) = plan_relays(config(relay=RelayConfig(id="r")))
    assert (one.outbox, one.relay_id) == ("default", "r")


def test_several_outboxes_make_names_that_differ_and_fit() -> None:
    several = config(
        outboxes={"shop": OutboxConfig(database=MYSQL), "billing": OutboxConfig(database=POSTGRES, broker="amqp://b")},
        relay=RelayConfig(id="r" * 64),
    )
    made = plan_relays(several)
    assert [one.outbox for one in made] == ["shop", "billing"]
    assert len({one.relay_id for one in made}) == 2
    assert {len(one.relay_id) for one in made} == {64}
    assert [one.config.broker for one in made[:2]] == ["kafka://k:1", "amqp://b"]


def test_a_database_that_was_given_on_the_command_line_wins_over_the_table_of_outboxes() -> None:
    both = config(outboxes={"shop": OutboxConfig(database=MYSQL)})
    assert [one.outbox for one in plan_relays(both, ignore_outboxes=True)] == ["default"]


def test_settings_that_no_restart_mends_are_refused_before_anything_starts() -> None:
    with pytest.raises(ConfigError, match="No broker"):
        plan_relays(Config(outboxes={"shop": OutboxConfig(database=MYSQL)}))
    with pytest.raises(InvalidUrlError):
        plan_relays(config(outboxes={"shop": OutboxConfig(database="nonsense")}))
    with pytest.raises(ConfigError, match="Only PostgreSQL"):
        plan_relays(config(database=MYSQL, relay=RelayConfig(listen=True)))


def test_among_several_only_those_on_postgresql_listen() -> None:
    several = config(
        outboxes={"a": OutboxConfig(database=MYSQL), "b": OutboxConfig(database=POSTGRES)},
        relay=RelayConfig(listen=True),
    )
    assert [one.config.relay.listen for one in plan_relays(several)] == [False, True]


# When they are started again --------------------------------------------------------------------------------------


def test_the_restart_delay_doubles_up_to_30_seconds() -> None:
    backoff = RestartBackoff()
    assert [backoff.next_delay(0) for _ in range(7)] == [1, 2, 4, 8, 16, 30, 30]
    assert [backoff.next_delay(0) for _ in range(2000)][-1] == 30


def test_the_restart_delay_is_reset_after_a_minute_of_uptime() -> None:
    backoff = RestartBackoff()
    assert [backoff.next_delay(uptime) for uptime in (0, 0, 60, 0, 0)] == [1, 2, 1, 2, 4]
    assert backoff.restarts == 5
