"""Configure one relay process for several outboxes, and read the progress of each."""

import re
from pathlib import Path

from tests.support.cli.endpoints import HTTP_ON_ANY_PORT, get
from tests.support.cli.processes import Cli, Started
from tests.support.cli.shop import Shop


def configure_relay(cli: Cli, **shops: Shop) -> tuple[str, ...]:
    """Write a settings file for these outboxes and return the arguments of the relay command."""
    write_settings(cli.folder, **shops)
    return ("relay", *HTTP_ON_ANY_PORT, "--lease", "2", "--broker-timeout", "0.5")


def write_settings(folder: Path, **shops: Shop) -> None:
    settings = {
        name: {"database": shop.database, "broker": shop.broker, "table_prefix": shop.table_prefix}
        for name, shop in shops.items()
    }
    tables = [[f"[outboxes.{n}]", *(f'{key} = "{value}"' for key, value in t.items())] for n, t in settings.items()]
    (folder / "pillarbox.toml").write_text("\n".join(line for table in tables for line in table))


def sent(shop: Shop) -> int:
    return int(shop.rows("SELECT COUNT(*) FROM pillarbox_receipt")[0][0])


def by_outbox(relay: Started, metric: str) -> dict[str, float]:
    samples = re.findall(rf'^{metric}{{outbox="(\w+)".*}} (\S+)$', get(relay, "/metrics")[1], re.MULTILINE)
    return {name: float(value) for name, value in samples}
