"""Apicurio Registry, a schema registry with Confluent's API. It keeps its data in memory, and starts only on request.

The first start builds the server from its jars on Maven Central, which takes about five minutes.
"""

import shutil
import urllib.request
import zipfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from pillarbox_lab.kafka_launcher import JVM_OPTIONS
from services import apt
from services.apt import Package
from services.cache import kept
from services.layout import Layout, locked, user_for
from services.process import Process, run

VERSION = "2.3.1.Final"
PORT = 9
INDEX_SETTINGS = b"""
quarkus.index-dependency.app.group-id=io.apicurio
quarkus.index-dependency.app.artifact-id=apicurio-registry-app
"""


@dataclass(frozen=True, slots=True)
class Apicurio:
    layout: Layout
    name: str = "apicurio"
    needs: Sequence[Package] = (apt.JAVA, apt.MAVEN)

    def settings(self) -> Mapping[str, str]:
        return {"PILLARBOX_TEST_APICURIO": self._url()}

    def parts(self) -> Mapping[str, Process]:
        return {self.name: Process.at(self.layout, self.name)}

    def fetch(self) -> None:
        self._jar()

    def running(self) -> bool:
        return self.parts()[self.name].pid() is not None

    def start(self) -> None:
        process = self.parts()[self.name]
        if process.pid() is None:
            address = ["-Dquarkus.http.host=127.0.0.1", f"-Dquarkus.http.port={self.layout.port(PORT)}"]
            process.spawn(["java", "-Xmx300m", *JVM_OPTIONS, *address, "-jar", self._jar()], user=user_for("nobody"))
        process.wait(self._answers, seconds=180)

    def start_part(self, part: str) -> None:
        self.start()

    def end(self) -> None:
        self.parts()[self.name].end()

    def _url(self) -> str:
        return f"http://127.0.0.1:{self.layout.port(PORT)}/apis/ccompat/v6"

    def _answers(self) -> bool:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        try:
            opener.open(f"{self._url()}/subjects", timeout=10).close()
        except OSError:
            return False
        return True

    def _jar(self) -> Path:
        return kept(self.layout.cache / f"apicurio-{VERSION}", self._build) / "target" / "registry-1-runner.jar"

    def _build(self, folder: Path) -> None:
        shutil.copytree(Path(__file__).with_name("apicurio_build"), folder, dirs_exist_ok=True)
        maven = ["mvn", "-q", "-B", "-gs", str(folder / "settings.xml"), "-f", str(folder / "pom.xml")]
        artifact = f"-Dartifact=io.apicurio:apicurio-registry-app:{VERSION}"
        log = self.layout.path("log") / "maven-apicurio.log"
        with locked(self.layout.cache / "maven.lock"):
            run([*maven, "dependency:copy", artifact, f"-DoutputDirectory={folder}"], log, seconds=900)
            with zipfile.ZipFile(folder / f"apicurio-registry-app-{VERSION}.jar") as jar:
                properties = Path(jar.extract("application.properties", folder / "src" / "main" / "resources"))
            properties.write_bytes(properties.read_bytes() + INDEX_SETTINGS)
            run([*maven, "package", "-DskipTests"], log, seconds=1800)
