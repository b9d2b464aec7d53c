"""Relays and consumers get the same settings, however they are started."""

import json
import os
import subprocess
import sys
from functools import reduce
from operator import getitem
from pathlib import Path
from typing import Any

import pytest

FILE = """
[relay]
batch = 1
lease = 11
broker_timeout = 11
retry = { cap = 11, max_attempts = 11 }
[retention]
keep_dead = "1d"
"""
ENVIRONMENT = {
    "PILLARBOX_RELAY__BATCH": "2",
    "PILLARBOX_RELAY__LEASE": "22",
    "PILLARBOX_RETENTION__KEEP": "90d",
    "PILLARBOX_RETENTION__ARCHIVE": "table",
}
EXPECTED = {
    # From the file:
    "relay.broker_timeout": 11,
    "relay.retry.cap": 11,
    "retention.keep_dead": 86_400,
    # From the environment:
    "relay.lease": 22,
    "retention.archive": "table",
    # From the application:
    "relay.batch": 3,
    "relay.retry.max_attempts": 10,
    "retention.keep": 7 * 86_400,
}


@pytest.mark.long
def test_all_entry_points_apply_the_same_settings_in_the_same_order(tmp_path: Path) -> None:
    (tmp_path / "pillarbox.toml").write_text(FILE)
    (tmp_path / "other.toml").write_text('retention.keep_dead = "2d"')
    command = [sys.executable, "-P", str(Path(__file__).with_name("entry_points.py"))]
    result = json.loads(subprocess.check_output(command, cwd=tmp_path, env=os.environ | ENVIRONMENT, timeout=100))

    shown = {setting["key"]: setting["value"] for setting in result["shown"] if setting["key"] != "database"}
    shown["tasks"] = shown["tasks"] or []  # The command shows an empty list as a setting without a value.
    assert shown.items() >= EXPECTED.items()

    def flatten(settings: dict[str, Any]) -> dict[str, Any]:
        return {key: reduce(getitem, key.split("."), settings) for key in shown}

    only_in_django = {"consumer.workers": 7, "consumer.lease": 77, "consumer.handler_timeout": 77}
    without_application = {"relay.batch": 2, "relay.retry.max_attempts": 11, "retention.keep": 90 * 86_400}
    assert {name: flatten(settings) for name, settings in result["relays"].items()} == {
        **dict.fromkeys(["pillarbox --app", "Pillarbox", "relay_for"], shown),
        **dict.fromkeys(["manage.py", "RUN_RELAY"], shown | only_in_django),
        "options": shown | {"relay.batch": 4},
        "pillarbox": shown | without_application,
    }
    assert result["django"] == {"workers": 7, "lease": 88, "handler_timeout": 77}
    assert result["consumers"] == {
        **dict.fromkeys(["pillarbox --app", "Pillarbox", "Consumer", "Django"], 86_400),
        "--config": 2 * 86_400,
    }
