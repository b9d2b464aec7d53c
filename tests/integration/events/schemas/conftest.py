import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from confluent_kafka.schema_registry import SchemaRegistryClient

from pillarbox_lab.ports import free_port
from services.apicurio import PORT, Apicurio
from services.layout import Layout
from tests.support.servers.schema_registry import ON_APICURIO, small_registry


@pytest.fixture(scope="session")
def running_apicurio() -> Iterator[str]:
    with tempfile.TemporaryDirectory(prefix="pillarbox-apicurio-") as name:
        folder = Path(name)
        folder.chmod(0o755)
        server = Apicurio(Layout(folder, folder, Layout.of_checkout().cache, free_port() - PORT))
        try:
            server.start()
            yield server.settings()["PILLARBOX_TEST_APICURIO"]
        finally:
            server.end()


@pytest.fixture
def apicurio(running_apicurio: str) -> Iterator[str]:
    """The URL of a real registry without subjects."""
    yield running_apicurio
    with SchemaRegistryClient({"url": running_apicurio, "timeout": 60}) as client:
        for subject in client.get_subjects():
            client.delete_subject(subject)


@pytest.fixture(params=["small", pytest.param("apicurio", marks=ON_APICURIO)])
def registry_url(request: pytest.FixtureRequest) -> Iterator[str]:
    if request.param == "apicurio":
        yield request.getfixturevalue("apicurio")
    else:
        with small_registry() as server:
            yield server.url
