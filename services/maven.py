"""Download jars with Maven, so that the user's Maven settings and local repository apply."""

import hashlib
from collections.abc import Sequence
from pathlib import Path

from services.cache import kept
from services.layout import Layout, locked
from services.process import ServiceError, run

POM = """<?xml version="1.0" encoding="UTF-8"?>
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>pillarbox.services</groupId><artifactId>jars</artifactId><version>1</version><packaging>pom</packaging>
  <dependencies>
{0}
  </dependencies>
</project>
"""
DEPENDENCY = """    <dependency>
      <groupId>{0}</groupId><artifactId>{1}</artifactId><version>{2}</version>
    </dependency>"""


def jars(layout: Layout, name: str, *coordinates: str) -> Path:
    """Return a cached folder with the jars `group:artifact:version` and their runtime dependencies."""
    return kept(layout.cache / name, lambda new: _copy(layout, new, coordinates, transitive=True))


def jar(layout: Layout, coordinate: str, sha256: str, folder: Path) -> Path:
    """Copy one jar, without its dependencies, into `folder`, and verify its SHA-256 hash."""
    _copy(layout, folder, [coordinate], transitive=False)
    _, artifact, version = coordinate.split(":")
    path = folder / f"{artifact}-{version}.jar"
    with path.open("rb") as handle:
        actual = hashlib.file_digest(handle, "sha256").hexdigest()
    if actual != sha256:
        raise ServiceError(f"{coordinate} has sha256 {actual}, not {sha256}")
    return path


def _copy(layout: Layout, folder: Path, coordinates: Sequence[str], *, transitive: bool) -> None:
    pom = folder / "pom.xml"
    pom.write_text(POM.format("\n".join(DEPENDENCY.format(*coordinate.split(":")) for coordinate in coordinates)))
    command = ["mvn", "-q", "-B", "-f", str(pom), "dependency:copy-dependencies", "-DincludeScope=runtime"]
    command += [f"-DoutputDirectory={folder}", f"-DexcludeTransitive={str(not transitive).lower()}"]
    # Two Maven processes that fill the same local repository can read each other's partially written files.
    with locked(layout.cache / "maven.lock"):
        run(command, layout.path("log") / f"maven-{folder.name}.log", seconds=900)
