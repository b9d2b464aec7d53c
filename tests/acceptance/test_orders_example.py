"""The orders example runs as its README describes, is killed under load, and must end with correct totals."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.cli.processes import environment
from tests.support.paths import ROOT
from tests.support.servers.rabbitmq_management import without_limit_check


@pytest.mark.long
def test_orders_and_stock_agree_after_kills(
    mysql_url: str, postgres_url: str, rabbitmq_url: str, tmp_path: Path
) -> None:
    """Place 150 orders, of which some are out of stock and some roll back, and kill each process once."""
    urls = {
        "ORDERS_DATABASE": mysql_url,
        "STOCK_DATABASE": postgres_url,
        "ORDERS_BROKER": without_limit_check(rabbitmq_url),
    }
    load = ["--orders", "150", "--rate", "25", "--short", "0.2", "--refused", "0.1"]
    kills = ["--kills", "3", "--kill-every", "1.5"]
    result = subprocess.run(
        [sys.executable, "-m", "examples.orders", *load, *kills, "--out", str(tmp_path)],
        cwd=ROOT,
        env=environment({**os.environ, **urls}),
        capture_output=True,
        text=True,
        timeout=110,
        check=False,
    )
    totals = {name.strip(): value for name, value in re.findall(r"^(.+?) {2,}([\d.]+)$", result.stdout, re.MULTILINE)}
    assert result.returncode == 0, result.stdout + result.stderr
    assert (totals["ghosts"], totals["lost"], totals["reserved twice"], totals["wrong in another way"]) == ("0",) * 4
    accepted, refused = int(totals["orders accepted"]), int(totals["refused by their own transaction (voucher)"])
    cancelled = int(totals["cancelled, no stock"])
    assert accepted + refused == 150
    assert refused > 0
    assert cancelled > 0
    assert int(totals["confirmed"]) + cancelled == accepted
    assert {totals[f"kill -9 of {name}"] for name in ("orders", "decisions", "stock")} == {"1"}
    assert "<polyline" in (tmp_path / "backlog.svg").read_text()
