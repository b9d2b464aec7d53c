"""The check of the broker also applies when the log is the source."""

from pathlib import Path

from tests.integration.cdc.world import World
from tests.integration.relay.test_wrong_broker import check_refusal_and_switch


def test_a_relay_with_another_broker_does_not_read_the_log_until_the_outbox_is_switched(
    world: World, tmp_path: Path
) -> None:
    check_refusal_and_switch(world, tmp_path)
