"""The settings, from the Pydantic models and their docstrings."""

import json
from collections.abc import Iterator
from typing import Any

from pydantic import BaseModel

from docs_build.reference.descriptions import docstring, field_descriptions, require
from docs_build.reference.markdown import code_list, prose
from pillarbox.support.config import FLAGS, Config, environment_variable
from pillarbox.support.config.models import OutboxConfig

LIMITS = {"minimum": "at least", "exclusiveMinimum": "more than", "maximum": "at most"}


def generate() -> Iterator[str]:
    yield "## General"
    yield from _describe_section(Config, "")


def _describe_section(model: type[BaseModel], prefix: str, defaults: BaseModel | None = None) -> Iterator[str]:
    descriptions = field_descriptions(model)
    schemas = model.model_json_schema()["properties"]
    subsections: dict[str, tuple[type[BaseModel], BaseModel | None]] = {}
    for name, field in model.model_fields.items():
        key = prefix + name
        if isinstance(field.default, BaseModel):
            subsections[key] = (type(field.default), field.default)
        elif key == "outboxes":
            subsections[f"{key}.NAME"] = (OutboxConfig, None)
        else:
            yield f"### `{key}`"
            yield prose(require(descriptions.get(name), key))
            schema = schemas[name]
            if defaults is not None and schema.get("default") is None:  # The enclosing section can fill it in.
                schema = schema | {"default": getattr(defaults, name)}
            yield _list_facts(key, schema)
    for key, (subsection, section_defaults) in subsections.items():
        yield f"## `[{key}]`"
        yield prose(docstring(subsection))
        yield from _describe_section(subsection, f"{key}.", section_defaults)


def _list_facts(key: str, schema: dict[str, Any]) -> str:
    default = schema.get("default")
    facts = {
        "Type": _describe_type(schema.get("anyOf", [schema])[0]),  # The second alternative is None.
        "Default": "" if default is None else f"`{json.dumps(default).removesuffix('.0')}`",
        "Environment variable": f"`{environment_variable(key)}`",
        "Option": f"`{FLAGS[key]}`" if key in FLAGS else "",
    }
    return "\n".join(f"- {label}: {value}" for label, value in facts.items() if value)


def _describe_type(schema: dict[str, Any]) -> str:
    if "enum" in schema:
        return f"one of {code_list(schema['enum'])}"
    limits = [f"{words} {schema[limit]:,}" for limit, words in LIMITS.items() if limit in schema]
    return ", ".join([schema["type"], *limits])
