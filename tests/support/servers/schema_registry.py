"""Avro and Protobuf event types, and a schema registry for the tests that cannot wait for Apicurio's build."""

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import make_dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import unquote, urlsplit

import pytest
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory, text_format, timestamp_pb2

from pillarbox import AvroCodec, ProtobufCodec, SchemaRegistry, event_type

pytest.importorskip("confluent_kafka", "2.16", reason="the schema-registry extra needs a newer client")
ON_APICURIO = (pytest.mark.long, pytest.mark.timeout(2_400))


def record(name: str = "OrderCreated", **types: Any) -> dict[str, Any]:
    fields = [{"name": field, "type": kind} for field, kind in types.items()]
    return {"type": "record", "name": name, "namespace": "shop", "fields": fields}


SCHEMA_V1 = record(cents="long")
SCHEMA_V2 = {**SCHEMA_V1, "fields": [*SCHEMA_V1["fields"], {"name": "currency", "type": "string", "default": "EUR"}]}


_MONEY_FILE = """
    name: "shop/money.proto" package: "shop" syntax: "proto3"
    message_type { name: "Money" field { name: "cents" number: 1 type: TYPE_INT64 label: LABEL_OPTIONAL } }
"""
_ORDERS_FILE = """
    name: "shop/orders.proto" package: "shop" syntax: "proto3"
    dependency: "shop/money.proto" dependency: "google/protobuf/timestamp.proto"
    message_type { name: "OrderShipped" field { name: "email" number: 1 type: TYPE_STRING label: LABEL_OPTIONAL } }
    message_type {
        name: "OrderPaid"
        field { name: "total" number: 1 type: TYPE_MESSAGE type_name: ".shop.Money" label: LABEL_OPTIONAL }
        field { name: "at" number: 2 type: TYPE_MESSAGE type_name: ".google.protobuf.Timestamp" label: LABEL_OPTIONAL }
        field { name: "email" number: 3 type: TYPE_STRING label: LABEL_OPTIONAL }
    }
"""
_SINGLE_FILE = """
    name: "shop/refunds.proto" package: "shop"
    message_type { name: "Other" field { name: "note" number: 1 type: TYPE_STRING label: LABEL_OPTIONAL } }
    message_type { name: "OrderRefunded" field { name: "cents" number: 1 type: TYPE_INT64 label: LABEL_REQUIRED } }
"""


def declare_avro(registry: SchemaRegistry, schema: dict[str, Any] = SCHEMA_V1, version: int = 1, **options: Any) -> Any:
    cls = make_dataclass(schema["name"], [(field["name"], Any) for field in schema["fields"]])
    return event_type("order.created", version=version, codec=AvroCodec(schema, registry, **options))(cls)


def declare_protobuf(registry: SchemaRegistry, name: str, **options: Any) -> Any:
    """The file of ``OrderPaid`` imports two others. ``OrderRefunded`` has a required field."""
    pool = descriptor_pool.DescriptorPool()
    pool.AddSerializedFile(timestamp_pb2.DESCRIPTOR.serialized_pb)
    for file in (_MONEY_FILE, _ORDERS_FILE, _SINGLE_FILE):
        pool.AddSerializedFile(text_format.Parse(file, descriptor_pb2.FileDescriptorProto()).SerializeToString())
    cls = message_factory.GetMessageClass(pool.FindMessageTypeByName(f"shop.{name}"))
    return event_type(name, codec=ProtobufCodec(registry, **options))(cls)


class SmallRegistry(ThreadingHTTPServer):
    """The four requests of Confluent's API that clients need. If ``error`` is set, it is the answer to all of them."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.error: tuple[int, int] | None = None
        self.requests: list[tuple[str, str | None]] = []  # The path and the Authorization header.
        self.responding = threading.Event()  # While it is cleared, requests wait.
        self.responding.set()
        self._schemas: list[dict[str, Any]] = []
        self._subjects: dict[str, list[dict[str, Any]]] = {}

    def handle_error(self, *_: object) -> None:
        """A client that has timed out has closed its connection."""

    def answer(self, path: list[str], schema: dict[str, Any] | None) -> tuple[int, dict[str, Any]]:
        if self.error:
            return self.error[0], {"error_code": self.error[1], "message": "the registry's own message"}
        match path:
            case ["schemas", "ids", number] if 0 < int(number) <= len(self._schemas):
                return 200, self._schemas[int(number) - 1]
            case ["subjects", subject, "versions", version]:
                return self.answer(["subjects", subject], self._subjects[subject][int(version) - 1])
            case ["subjects", subject, "versions"] if schema:
                for known in (self._schemas, self._subjects.setdefault(subject, [])):
                    known += [] if schema in known else [schema]
                return 200, {"id": self._schemas.index(schema) + 1}
            case ["subjects", subject] if schema in self._subjects.get(subject, []):
                numbers = {"id": self._schemas.index(schema) + 1, "version": self._subjects[subject].index(schema) + 1}
                return 200, {**schema, **numbers, "subject": subject}
        return 404, {"error_code": 40403, "message": "Schema not found"}


class _Handler(BaseHTTPRequestHandler):
    server: SmallRegistry

    def do_GET(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.requests.append((self.path, self.headers.get("Authorization")))
        self.server.responding.wait()
        path = [unquote(part) for part in urlsplit(self.path).path.split("/")[1:]]
        status, answer = self.server.answer(path, json.loads(body) if body else None)
        self.send_response(status)
        self.end_headers()
        self.wfile.write(json.dumps(answer).encode())

    do_POST = do_GET  # noqa: N815

    def log_message(self, *_: object) -> None:
        pass


@contextmanager
def small_registry() -> Iterator[SmallRegistry]:
    with SmallRegistry() as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield server
        finally:
            server.responding.set()
            server.shutdown()
