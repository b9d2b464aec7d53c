"""The lock files of the development targets can be installed on each platform without a compiler."""

import os
import subprocess
import tomllib
from itertools import product

import pytest
from uv import find_uv_bin

from tests.support.package_metadata import CORE, list_pythons
from tests.support.paths import ROOT

PYTHONS = list_pythons(CORE["project"]["classifiers"])
PLATFORMS = ["aarch64-apple-darwin", "x86_64-apple-darwin", "x86_64-pc-windows-msvc"]


# dev.txt contains the pins of `make demo`, `make test` and `make check`.
@pytest.mark.long
@pytest.mark.parametrize(("name", "platform", "python"), [*product(["dev", "docs"], PLATFORMS, PYTHONS)])
def test_each_package_has_a_wheel_whose_hash_is_locked(name: str, platform: str, python: str) -> None:
    lock_file = ROOT / "requirements" / f"{name}.txt"
    command = [find_uv_bin(), "pip", "compile", "--only-binary", ":all:", "--format", "pylock.toml", lock_file]
    command += ["--python-platform", platform, "--python-version", python, "--no-python-downloads"]
    environment = os.environ | {"MACOSX_DEPLOYMENT_TARGET": "15.0"}
    result = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=110)
    assert result.returncode == 0, result.stderr
    locked = lock_file.read_text()
    for package in tomllib.loads(result.stdout)["packages"]:
        assert any(wheel["hashes"]["sha256"] in locked for wheel in package["wheels"]), package["name"]
