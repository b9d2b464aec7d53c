"""Generate the JSON Schemas of payload classes with msgspec or Pydantic, in the dialect that AsyncAPI uses."""

from __future__ import annotations

from typing import Any, Final, Literal

import msgspec

Schema = dict[str, Any]
SchemaMode = Literal["serialization", "validation"]
"""Whether a schema describes what a Pydantic model writes or what it accepts."""

_REFERENCE: Final = "#/components/schemas/"
_SCHEMAS_BY_NAME: Final = frozenset({"properties", "patternProperties"})
_LITERAL_VALUES: Final = frozenset({"const", "default", "enum", "examples"})


def generate_schema(cls: Any, prefix: str, mode: SchemaMode) -> tuple[Schema, dict[str, Schema]]:
    """Return the schema of a class, and the schemas that it refers to by name.

    Their names start with ``prefix``, because the classes of different event types can have the same name.
    """
    definitions: dict[str, Schema] = {}
    models: list[type] = []

    def add_definitions(name_prefix: str, schemas: dict[str, Schema]) -> None:
        for name, schema in schemas.items():
            definitions[name_prefix + name] = _to_draft_7(schema)

    def describe_model(model: Any) -> Schema:
        if not hasattr(model, "model_json_schema"):
            raise NotImplementedError  # msgspec then names the type in its error.

        models.append(model)
        model_prefix = f"{prefix}." if model is cls else f"{prefix}.{models.index(model)}."
        schema: Schema = model.model_json_schema(mode=mode, ref_template=f"{_REFERENCE}{model_prefix}{{model}}")
        add_definitions(model_prefix, schema.pop("$defs", {}))
        return schema

    template = f"{_REFERENCE}{prefix}.{{name}}"
    (root,), components = msgspec.json.schema_components([cls], schema_hook=describe_model, ref_template=template)
    add_definitions(f"{prefix}.", components)
    return _to_draft_7(root), definitions


def _to_draft_7(schema: Any) -> Any:
    """Convert from draft 2020-12, which both libraries write."""
    if isinstance(schema, list):
        return [_to_draft_7(item) for item in schema]
    if not isinstance(schema, dict):
        return schema

    converted: Schema = {}
    for keyword, value in schema.items():
        if keyword in _SCHEMAS_BY_NAME:
            converted[keyword] = {name: _to_draft_7(item) for name, item in value.items()}
        elif keyword in _LITERAL_VALUES:
            converted[keyword] = value
        elif keyword != "discriminator":  # The libraries use OpenAPI's form. Each member's tag identifies it anyway.
            converted[keyword] = _to_draft_7(value)

    if "prefixItems" in converted:
        converted["additionalItems"] = converted.get("items", True)
        converted["items"] = converted.pop("prefixItems")

    return converted
