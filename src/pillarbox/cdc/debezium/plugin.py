"""The one transform that Kafka Connect needs from us, compiled against the worker's own jars."""

from __future__ import annotations

import subprocess
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final
from zipfile import ZipFile

from pillarbox.errors import ConfigError

CLASS: Final = "pillarbox.RelayHeaders"
SOURCE: Final = Path(__file__).with_name("RelayHeaders.java")

_SERVICE: Final = "META-INF/services/org.apache.kafka.connect.transforms.Transformation"
_FIX: Final = "It takes a JDK of 17 or newer, and Kafka's folder of jars (connect-api, kafka-clients, jackson-core)."


def build(libs: Path, folder: Path) -> Path:
    """Write ``pillarbox.jar`` into ``folder``; ``libs`` has Kafka's jars. Raises ConfigError (PB-001)."""
    jar = folder / "pillarbox.jar"
    with TemporaryDirectory(prefix="pillarbox-plugin-") as classes:
        _compile(libs, classes)
        try:
            folder.mkdir(parents=True, exist_ok=True)
            with ZipFile(jar, "w") as archive:
                archive.writestr(_SERVICE, f"{CLASS}\n")
                for file in Path(classes).rglob("*.class"):
                    archive.write(file, file.relative_to(classes))
        except OSError as error:
            raise ConfigError(f"{jar} cannot be written: {error.strerror}.", fix="Name another folder.") from error
    return jar


def _compile(libs: Path, classes: str) -> None:
    if not any(libs.glob("connect-api-*.jar")):
        raise ConfigError(f"{libs} has no connect-api jar.", fix=_FIX)
    command = ["javac", "--release", "17", "-proc:none", "-cp", f"{libs}/*", "-d", classes, str(SOURCE)]
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise ConfigError(f"javac did not run: {error}.", fix=_FIX) from error
    if done.returncode:
        raise ConfigError(f"javac failed: {done.stderr[:500]}", fix=_FIX)
