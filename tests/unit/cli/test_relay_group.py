"""Which relays `pillarbox relay` runs."""

from __future__ import annotations

import pytest

from pillarbox import RelaySettings
from pillarbox.cli.relay_group import PlannedRelay, plan_relays
from pillarbox.errors import ConfigError, InvalidUrlError
from pillarbox.support.config import Config, OutboxConfig
from pillarbox.support.config.models import config_by_outbox

POSTGRES, MYSQL = "postgresql://app@db/shop", "mysql://app@db/shop"


def config(**overrides: object) -> Config:
    return Config(**({"database": POSTGRES, "broker": "kafka://k:1"} | overrides))  # type: ignore[arg-type]


def plan_for(settings: Config) -> list[PlannedRelay]:
    return plan_relays(config_by_outbox(settings))


def test_single_outbox_gets_one_relay_with_the_configured_id() -> None:
    (plan,) = plan_for(config(relay=RelaySettings(id="r")))
    assert (plan.outbox, plan.relay_id) == ("default", "r")


def test_several_outboxes_get_distinct_relay_ids_within_the_length_limit() -> None:
    several = config(
        outboxes={"shop": OutboxConfig(database=MYSQL), "billing": OutboxConfig(database=POSTGRES, broker="amqp://b")},
        relay=RelaySettings(id="r" * 64),
    )
    plans = plan_for(several)
    assert [plan.outbox for plan in plans] == ["shop", "billing"]
    assert len({plan.relay_id for plan in plans}) == 2
    assert {len(plan.relay_id) for plan in plans} == {64}
    assert [plan.config.broker for plan in plans[:2]] == ["kafka://k:1", "amqp://b"]


@pytest.mark.parametrize("other", [OutboxConfig(database=MYSQL), OutboxConfig(database=POSTGRES, table_prefix="shop_")])
def test_top_level_database_gets_a_relay_beside_the_named_outboxes(other: OutboxConfig) -> None:
    plans = plan_for(config(outboxes={"shop": other}))
    assert [(plan.outbox, plan.config.database) for plan in plans] == [("default", POSTGRES), ("shop", other.database)]


def test_two_outboxes_named_default_are_rejected() -> None:
    with pytest.raises(ConfigError, match="same name"):
        plan_for(config(outboxes={"default": OutboxConfig(database=MYSQL)}))


def test_invalid_settings_are_rejected_before_any_relay_starts() -> None:
    with pytest.raises(ConfigError, match="No broker"):
        plan_for(Config(outboxes={"shop": OutboxConfig(database=MYSQL)}))
    with pytest.raises(InvalidUrlError):
        plan_for(config(outboxes={"shop": OutboxConfig(database="nonsense")}))
