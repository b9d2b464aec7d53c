"""What a run says of the software it used."""

import platform
from importlib.metadata import version

from pillarbox_lab.versions import versions


def test_python_pillarbox_and_every_client_that_is_installed_are_named() -> None:
    found = versions()
    assert found["Python"] == platform.python_version()
    assert found["psycopg"] == version("psycopg")
    assert found["confluent-kafka"] == version("confluent-kafka")
    assert found["librdkafka"][0].isdigit()
    assert {"pika", "PyMySQL", "SQLite", "pillarbox"} <= found.keys()
