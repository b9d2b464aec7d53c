"""The API pages. The site shows the docstrings, and a plain Markdown viewer shows links to the source files.

The source is parsed and not imported, so that the frameworks need not be installed.
"""

import ast
from collections.abc import Iterator
from functools import cache
from pathlib import Path

from docs_build.markers import CLONE_ONLY_BEGIN, CLONE_ONLY_END
from docs_build.paths import ROOT
from docs_build.reference.markdown import anchor

MODULES = {
    "brokers": "pillarbox.brokers",
    "celery": "pillarbox.frameworks.celery",
    "dashboard": "pillarbox.ops.dashboard",
    "django": "pillarbox.frameworks.django",
    "django-celery": "pillarbox.frameworks.django.celery",
    "dramatiq": "pillarbox.frameworks.dramatiq",
    "effects": "pillarbox.effects",
    "errors": "pillarbox.errors",
    "faststream": "pillarbox.frameworks.faststream",
    "ops": "pillarbox.ops",
    "pillarbox": "pillarbox",
    "testing": "pillarbox.testing",
}
ERROR_OPTIONS = ("inherited_members: false", "merge_init_into_class: false", "show_bases: true")
NAME_OPTIONS = ("heading_level: 3", "show_root_full_path: false", "show_root_heading: true")

# The sections of the page for `pillarbox`, with the most used names first. Any other name goes into a last section.
NAMES_BY_USE = {
    "Start here": "Pillarbox event_type Received",
    "Add events": "Event Queued CancelResult Topic Exchange Destination after_commit backfill BackfillProgress",
    "Handle events": "Consumer ConsumerSettings Resource HandlerCall separate_transaction",
    "Handle failures": "FailurePolicy RetryPolicy FailedEvent dead_letters_for PillarboxError PillarboxWarning",
    "Set up the database": "install tables include_object sqlite_engine use_explicit_begin",
    "Change and encode payloads": "upcaster AvroCodec ProtobufCodec SchemaRegistry Codec",
    "Receive from other systems": "WebhookReceiver Webhook ForeignMessage ParsedMessage Inbox AsyncInbox",
    "Run and observe": "RelaySettings RunningConsumer Health ConsumerStats RelayStats is_background_work",
    "Work without the `Pillarbox` object": "Outbox AsyncOutbox relay_for Relay",
}
SOURCE_HINT = "Each name links to the file that has its docstring. `make docs-serve` shows the docstrings as a website."

Definition = ast.Module | ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef


def generate(module: str) -> Iterator[str]:
    """Yield the links to the source, and the `:::` directives that mkdocstrings replaces with the docstrings."""
    names = _read_public_names(module)
    yield f"# `{module}`"
    if module == "pillarbox":
        yield from _generate_by_use(module, names)
        return

    yield from (CLONE_ONLY_BEGIN, SOURCE_HINT, _list_names(module, names), CLONE_ONLY_END)
    yield _directive(module, ERROR_OPTIONS if module == "pillarbox.errors" else ())
    for name in names:
        if isinstance(_find_definition(module, name)[1], ast.Module):
            yield _directive(f"{module}.{name}", ("show_root_heading: true",))


def _generate_by_use(module: str, names: list[str]) -> Iterator[str]:
    sections = {title: listed.split() for title, listed in NAMES_BY_USE.items()}
    placed = {name for section in sections.values() for name in section}
    others = [name for name in names if name not in placed]
    if others:
        sections["Other names"] = others

    yield from (CLONE_ONLY_BEGIN, SOURCE_HINT, CLONE_ONLY_END)
    yield _directive(module, ("members: false",))
    for title, section in sections.items():
        yield f"## {title}"
        yield from (CLONE_ONLY_BEGIN, _list_names(module, section), CLONE_ONLY_END)
        for name in section:
            yield _directive(f"{module}.{name}", NAME_OPTIONS)


def _list_names(module: str, names: list[str]) -> str:
    return "\n".join(_list_item(module, name) for name in names)


def _directive(module: str, options: tuple[str, ...]) -> str:
    lines = ["    options:", *(f"      {option}" for option in options)] if options else []
    return "\n".join([f"::: {module}", *lines])


def _list_item(module: str, name: str) -> str:
    origin, definition = _find_definition(module, name)
    path = _find_file(origin).relative_to(ROOT).as_posix()
    link = f"- {anchor(f'{module}.{name}')}[`{name}`](../../../{path})"
    docstring = ast.get_docstring(definition) if definition else None
    return f"{link}: {docstring.splitlines()[0]}" if docstring else link


def _read_public_names(module: str) -> list[str]:
    for node in _parse(module).body:
        match node:
            case ast.Assign(targets=[ast.Name(id="__all__")], value=names):
                return list(ast.literal_eval(names))
    raise LookupError(f"{module} has no __all__.")


def _find_definition(module: str, name: str) -> tuple[str, Definition | None]:
    """Follow the imports to the module that defines a name. A constant has no definition with a docstring."""
    tree = _parse(module)
    for node in reversed(tree.body):  # A function's overloads come before its implementation.
        if isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef) and node.name == name:
            return module, node
    for child in ast.walk(tree):
        if isinstance(child, ast.ImportFrom) and child.module and name in (alias.name for alias in child.names):
            if child.module == module:  # A package imports its own submodule.
                return f"{module}.{name}", _parse(f"{module}.{name}")
            return _find_definition(child.module, name)
    for node in tree.body:
        if isinstance(node, ast.ImportFrom) and node.module and node.names[0].name == "*":
            origin, definition = _find_definition(node.module, name)
            if definition:
                return origin, definition
    return module, None


def _find_file(module: str) -> Path:
    path = ROOT.joinpath("src", *module.split("."))
    return path / "__init__.py" if (path / "__init__.py").exists() else path.with_suffix(".py")


@cache
def _parse(module: str) -> ast.Module:
    return ast.parse(_find_file(module).read_text(encoding="utf-8"))
