"""Every broker accepts a CA that plain `openssl` has made, on every version of Python."""

from __future__ import annotations

import asyncio
import socket
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest

from pillarbox.brokers.loop_thread import LoopThread
from pillarbox.brokers.rabbitmq.management_api import open_management_api
from pillarbox.errors import BrokerUnavailableError
from pillarbox_lab.brokers import open_publisher
from tests.support.servers.nats_server import own_nats
from tests.support.servers.rabbitmq_management import management_address


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a folder with ``ca.pem``, a certificate for 127.0.0.1 that this CA has signed, and ``other.pem``."""
    folder = tmp_path_factory.mktemp("plain-ca")
    (folder / "names").write_text("subjectAltName = IP:127.0.0.1\n")
    new_key = "-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes"
    for command in (
        f"req -x509 {new_key} -keyout ca.key -out ca.pem -subj /CN=ca",
        f"req -x509 {new_key} -keyout other.key -out other.pem -subj /CN=other",
        f"req {new_key} -keyout server.key -out request.pem -subj /CN=server",
        "x509 -req -in request.pem -CA ca.pem -CAkey ca.key -set_serial 1 -extfile names -out server.pem",
    ):
        subprocess.run(["openssl", *command.split()], cwd=folder, check=True, capture_output=True)
    return folder


@pytest.fixture(autouse=True)
def strict_python(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give an older Python the default of Python 3.13."""
    create_default_context = ssl.create_default_context

    def create_strict_context(*arguments: Any, **options: Any) -> ssl.SSLContext:
        context = create_default_context(*arguments, **options)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    for name in ("create_default_context", "_create_default_https_context"):
        monkeypatch.setattr(ssl, name, create_strict_context)


@contextmanager
def behind_tls(url: str, folder: Path) -> Iterator[int]:
    """Yield the port of a proxy that adds TLS to a server."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(folder / "server.pem", folder / "server.key")

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError):
            while data := await reader.read(65_536):
                writer.write(data)

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        server_reader, server_writer = await asyncio.open_connection("127.0.0.1", urlsplit(url).port)
        await asyncio.gather(copy(reader, server_writer), copy(server_reader, writer))

    async def stop() -> None:
        proxy.close()
        await asyncio.wait([*(asyncio.all_tasks() - {asyncio.current_task()}), asyncio.create_task(asyncio.sleep(0))])

    loop = LoopThread("tls-proxy")
    proxy = loop.run(asyncio.start_server(forward, "127.0.0.1", 0, ssl=context), 30)
    try:
        yield proxy.sockets[0].getsockname()[1]
    finally:
        loop.stop(stop())


def is_listening(port: int) -> bool:
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0


@pytest.fixture(params=["rabbitmq", "redis", "nats"])
def url(request: pytest.FixtureRequest, folder: Path) -> Iterator[str]:
    """Return the URL of a broker that has the certificate. Options can be appended."""
    if request.param == "nats":
        settings = f'tls {{ cert_file: "{folder}/server.pem", key_file: "{folder}/server.key" }}\n'
        with own_nats(settings, ready=is_listening) as server:
            yield f"nats://127.0.0.1:{server.port}?tls=yes"
        return

    plain = request.getfixturevalue(f"{request.param}_url")
    with behind_tls(plain, folder) as port:
        address = plain.partition("?")[0].replace(f":{urlsplit(plain).port}", f":{port}")
        yield f"{address.replace('://', 's://')}?verify=yes"


def read_refusal(url: str) -> BrokerUnavailableError:
    with pytest.raises(BrokerUnavailableError, match="certificate verify failed") as caught:
        open_publisher(url, timeout=60)
    return caught.value


@pytest.mark.matrix("once")
def test_a_broker_with_a_plain_ca_is_accepted_and_verified(url: str, folder: Path) -> None:
    trusting = f"{url}&ca={folder}/ca.pem"
    open_publisher(trusting, timeout=60).close()

    assert "mismatch" in read_refusal(trusting.replace("127.0.0.1", "localhost")).message
    assert read_refusal(url).fix.startswith("Add ca=FILE")


def test_the_remedy_does_not_add_a_ca_that_is_already_set(url: str, folder: Path) -> None:
    assert read_refusal(f"{url}&ca={folder}/other.pem").fix.startswith("Check that the file")


def test_an_https_api_may_have_a_plain_ca_that_the_system_trusts(
    rabbitmq_url: str, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with behind_tls(management_address(rabbitmq_url), folder) as port:
        url = f"{rabbitmq_url}?management=https://127.0.0.1:{port}"
        with pytest.raises(BrokerUnavailableError, match="certificate verify failed"):
            open_management_api(url).arguments("queues")

        monkeypatch.setenv("SSL_CERT_FILE", f"{folder}/ca.pem")
        assert open_management_api(url).arguments("queues") == {}
