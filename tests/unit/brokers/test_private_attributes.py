"""A change of a private name in pika or nats-py causes a clear error, instead of disabling a guarantee."""

import runpy
from collections.abc import Callable

import pytest

from pillarbox.brokers.nats import private_nats
from pillarbox.brokers.rabbitmq import private_pika
from pillarbox.errors import IncompatibleDependencyError


@pytest.mark.parametrize("name", ["_terminate_stream", "_on_data_available", "_process_frame"])
def test_a_missing_pika_method_is_reported_at_import(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(f"pika.connection.Connection.{name}")
    with pytest.raises(IncompatibleDependencyError, match=f"PB-200.*pika.*{name}"):
        runpy.run_path(private_pika.__file__)


@pytest.mark.parametrize("use", [private_pika.consumers_of, private_pika.SocketReader])
def test_a_missing_pika_attribute_is_reported(use: Callable[[object], object]) -> None:
    with pytest.raises(IncompatibleDependencyError, match=r"PB-200.*pika"):
        use(object())


@pytest.mark.parametrize(
    "method", ["client.Client._process_headers", "client.Client._close", "transport.TcpTransport.__init__"]
)
def test_a_changed_nats_method_is_reported_at_import(method: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(f"nats.aio.{method}", lambda self: None)
    with pytest.raises(IncompatibleDependencyError, match=r"PB-200.*nats-py"):
        runpy.run_path(private_nats.__file__)


def test_missing_nats_server_information_is_reported() -> None:
    client = private_nats.PatchedClient()
    del client._server_info
    with pytest.raises(IncompatibleDependencyError, match="wrong broker"):
        client.describe_server()
