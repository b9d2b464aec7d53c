"""``rabbitmqctl`` for the node that ``python -m services`` started."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from services.layout import Layout, user_for
from services.rabbitmq import RabbitMQ

TOOL = Path("/usr/lib/rabbitmq/bin/rabbitmqctl")


def rabbitmqctl(*arguments: str) -> str:
    """Run one command and return its output. Skip the test if the user provided the node."""
    server = RabbitMQ(Layout.of_checkout())
    if not server.running() or not TOOL.exists():
        pytest.skip("needs the RabbitMQ node of `python -m services up rabbitmq`")
    owner = user_for("rabbitmq")
    result = subprocess.run(
        [TOOL, "-q", *arguments],
        env=server.build_environment(owner),
        user=owner,
        extra_groups=None if owner is None else [],
        cwd="/",
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout
