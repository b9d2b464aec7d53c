"""The client of a schema registry with Confluent's API, and the meaning of its errors."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, Final, TypeVar
from urllib.parse import parse_qsl, unquote, urlsplit

from pillarbox.errors import (
    DeserializationError,
    InvalidUrlError,
    PillarboxError,
    SchemaRegistryUnavailableError,
    SchemaRejectedError,
)
from pillarbox.schemas import stored
from pillarbox.schemas.avro import AvroSchema
from pillarbox.schemas.lookups import Lookups
from pillarbox.schemas.protobuf import RegisteredProtobufSchema
from pillarbox.text.masking import mask_whole_url

T = TypeVar("T")

TIMEOUT_SECONDS: Final = 5.0
_SERIALIZER_OPTIONS: Final = ("auto.register.schemas", "normalize.schemas")
_URL_FIX: Final = (
    "Use a URL such as https://user:password@registry:8081?auto.register.schemas=false, and percent-encode the "
    "password. The other options are those of confluent-kafka's SchemaRegistryClient."
)
# The registry's own error codes. A 404 without one of them may come from a proxy, and says nothing about the schema.
_SUBJECT_NOT_FOUND, _SCHEMA_NOT_FOUND, _READ_ONLY_MODE = 40401, 40403, 42205


class SchemaRegistry:
    """A thread-safe schema registry client. It connects only while it looks up a schema that it has not cached.

    Raises:
        InvalidUrlError: The URL or one of its options is invalid (PB-002).
        MissingDependencyError: The client library is not installed (PB-003).
    """

    def __init__(self, url: str) -> None:
        with stored.requires_extra("schema-registry"):
            # Import the serializer now, so that a missing package is reported at startup.
            from confluent_kafka.schema_registry import SchemaRegistryClient, protobuf  # noqa: F401

        try:
            client_settings, self._serializer_settings = _parse_url(url)
            self._connect: Callable[[], Any] = lambda: SchemaRegistryClient(client_settings)
            self._connect().close()
        except (ValueError, TypeError, OSError) as error:
            message = f"The schema registry URL {mask_whole_url(url)} is invalid: {error}."
            raise InvalidUrlError(message, fix=_URL_FIX) from None
        self._name = f"The schema registry at {client_settings['url']}"
        self._lookups = Lookups(self._name)

    def find_prefix(self, subject: str, compressed_schema: bytes) -> bytes | None:
        """Return the cached result of `get_prefix`, or None."""
        prefix: bytes | None = self._lookups.find((subject, compressed_schema))
        return prefix

    def get_prefix(self, subject: str, compressed_schema: bytes, schema: stored.StoredSchema, value: bytes) -> bytes:
        """Return the bytes that precede every published value of ``schema``. Register the schema, if that is allowed.

        Raises:
            SchemaRegistryUnavailableError: The event must wait (PB-190).
            SchemaRejectedError: The schema is invalid, or incompatible with the subject's other versions (PB-191).
        """
        sample = schema.parse(value)  # Parse it here, so that an invalid value is not reported as a registry error.
        settings = self._serializer_settings | {"subject.name.strategy": lambda *_: subject}
        return self._lookups.get(
            (subject, compressed_schema),
            lambda: self._request(lambda client: schema.make_prefix(sample, client, settings), subject=subject),
        )

    def get_schema(self, body: bytes) -> AvroSchema | RegisteredProtobufSchema | str:
        """Return the schema of a record in Confluent's wire format, or the name of its format if that is unsupported.

        Raises:
            SchemaRegistryUnavailableError: The record must wait (PB-190).
            SchemaRejectedError: The registry does not know the record's schema ID (PB-191).
            DeserializationError: The Avro or Protobuf schema is invalid (PB-016).
        """
        schema_id = stored.read_schema_id(body)
        return self._lookups.get(schema_id, lambda: self._fetch_schema(schema_id))

    def _fetch_schema(self, schema_id: int) -> AvroSchema | RegisteredProtobufSchema | str:
        references: dict[tuple[str, int], Any] = {}

        def fetch_references(client: Any, schema: Any) -> None:
            for reference in schema.references or ():
                if (key := (reference.subject, reference.version)) not in references:
                    version = client.get_version(*key, deleted=True)
                    fetch_references(client, version.schema)
                    references[key] = version

        def fetch(client: Any) -> Any:
            schema = client.get_schema(schema_id)
            if schema.schema_type == "PROTOBUF":
                client.clear_caches()  # Otherwise the client would return the same text again.
                return client.get_schema(schema_id, fmt="serialized")
            if not schema.schema_str:
                raise ValueError("the response contains no schema")
            fetch_references(client, schema)
            return schema

        schema = self._request(fetch, schema_id=schema_id)
        try:
            if schema.schema_type == "PROTOBUF":
                return RegisteredProtobufSchema(schema)
            if schema.schema_type in (None, "AVRO"):
                return AvroSchema(schema.schema_str, [version.schema.schema_str for version in references.values()])
            return f"{schema.schema_type!s:.50}"
        except Exception as error:  # The parsers raise many kinds of errors.
            raise DeserializationError(
                f"The schema with ID {schema_id} cannot be read as Avro or Protobuf: {error!r:.200}."
            ) from error

    def _request(self, request: Callable[[Any], T], *, subject: str = "", schema_id: int | None = None) -> T:
        try:
            with self._connect() as client:
                return request(client)
        except Exception as error:  # Connection errors and invalid responses are not the client's own exceptions.
            raise self._translate_error(error, subject, schema_id) from error

    def _translate_error(self, error: Exception, subject: str, schema_id: int | None) -> PillarboxError:
        """Blame the event only if the registry clearly did. Any other error makes the event wait."""
        status, code = getattr(error, "http_status_code", None), getattr(error, "error_code", None)
        detail = f"{type(error).__name__}: {error}"[:300] if status is None else f"{error!s:.300}"
        if status in (401, 403):
            return SchemaRegistryUnavailableError(
                f"{self._name} denied access: {detail}.",
                fix="Correct the credentials in the schema_registry URL. If clients may not register schemas, add "
                "auto.register.schemas=false to it.",
            )
        if subject and code in (_SUBJECT_NOT_FOUND, _SCHEMA_NOT_FOUND):
            return SchemaRegistryUnavailableError(
                f"{self._name} does not have this version of the subject {subject!r}: {detail}.",
                fix="Register the event's schema under that subject.",
            )
        if subject and status in (409, 422) and code != _READ_ONLY_MODE:
            return SchemaRejectedError(
                f"{self._name} rejected the schema for the subject {subject!r}: {detail}.",
                fix="Change the subject's compatibility level and replay the event, or discard the event.",
            )
        if code == _SCHEMA_NOT_FOUND:
            return SchemaRejectedError(
                f"{self._name} does not know the schema ID {schema_id}: {detail}.",
                fix="Use the same registry as the producer, or restore the schema. Then replay the dead letter.",
            )
        return SchemaRegistryUnavailableError(f"{self._name} is unavailable: {detail}.")


def _parse_url(url: str) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the settings of the client and of the serializers. Error messages must not quote the password."""
    parts = urlsplit(url.strip())
    if parts.scheme not in ("http", "https") or not parts.hostname:
        raise ValueError("it must start with http:// or https:// and a host")
    if "@" in parts.path + parts.query + parts.fragment:
        raise ValueError("it contains an @ after the host")
    client: dict[str, Any] = dict(parse_qsl(parts.query, keep_blank_values=True))
    serializer = {name: client.pop(name) for name in _SERIALIZER_OPTIONS if name in client}
    if not {*serializer.values()} <= {"true", "false"}:
        raise ValueError(f"{' and '.join(serializer)} must be true or false")
    timeout = float(client.get("timeout", TIMEOUT_SECONDS))
    if not 0 < timeout < math.inf:
        raise ValueError("timeout must be a positive number of seconds")
    if parts.username is not None:
        client["basic.auth.user.info"] = f"{unquote(parts.username)}:{unquote(parts.password or '')}"
    # The relay and the consumer retry by themselves, without blocking other events.
    address = f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}{parts.path}"
    client |= {"url": address, "timeout": timeout, "max.retries": 0}
    return client, {name: value == "true" for name, value in serializer.items()}
