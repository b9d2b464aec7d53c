"""systemd accepts the unit in deploy/. The test does not start it."""

import subprocess
import sys
from pathlib import Path

import pytest

from services import apt
from services.layout import Layout
from tests.support.paths import ROOT

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


def test_systemd_finds_nothing_wrong_with_the_unit(tmp_path: Path) -> None:
    if missing := apt.missing([apt.Package("systemd", command="systemd-analyze")]):
        apt.install(missing, Layout.of_checkout())
    unit = tmp_path / "pillarbox-relay.service"
    unit.write_text((ROOT / "deploy" / unit.name).read_text().replace("/opt/pillarbox/bin/pillarbox", sys.executable))

    result = subprocess.run(["systemd-analyze", "verify", "--man=no", unit], capture_output=True, text=True, timeout=60)

    assert result.returncode == 0, result.stderr
    assert unit.name not in result.stderr  # An unknown setting is only a warning.
