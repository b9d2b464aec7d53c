"""Applies `docstrings.py` to the public API when mkdocstrings loads it. `zensical.toml` names this file."""

import re
from collections.abc import Iterator
from functools import partial
from typing import Any

import griffe

from docs_build.docstrings import INTERNAL_METHODS, fence_examples, link_references
from docs_build.paths import ROOT

Member = griffe.Object | griffe.Alias


class MarkdownDocstrings(griffe.Extension):
    """Adds code fences and links to the docstrings of everything that has an entry in `docs/reference/api/`."""

    def on_package(self, *, pkg: griffe.Module, **_: Any) -> None:
        for path in INTERNAL_METHODS:
            cls, _dot, method = path.removeprefix("pillarbox.").rpartition(".")
            pkg[cls].final_target.del_member(method)
        pages = [page.read_text(encoding="utf-8") for page in (ROOT / "docs" / "reference" / "api").glob("*.md")]
        names = sorted(name for page in pages for name in re.findall(r"^::: pillarbox\.(\S+)", page, re.MULTILINE))
        modules = [pkg, *(pkg[name] for name in names)]
        public = {path: member for module in modules for path, member in _walk(module.path, module)}
        converted = set()  # Exported and inherited members can have several paths, but have only one docstring.
        for path, member in public.items():
            if member.docstring and member.canonical_path not in converted:
                converted.add(member.canonical_path)
                resolve = partial(_resolve, public, path)
                member.docstring.value = link_references(fence_examples(member.docstring.value), resolve)


def _walk(path: str, member: Member) -> Iterator[tuple[str, Member]]:
    """Yield a member and the members that the reference shows below it."""
    yield path, member
    if member.is_module:
        names = [str(name) for name in member.exports or ()]
    elif member.is_class:
        names = [name for name, child in member.all_members.items() if not name.startswith("_") and child.docstring]
    else:
        names = []
    for name in names:
        yield from _walk(f"{path}.{name}", member[name])


def _resolve(public: dict[str, Member], path: str, name: str) -> str | None:
    """Return the public path that `name` means in the docstring of `path`. The innermost scope wins, as in Python."""
    member = public[path]
    if name == member.name or ((member.is_function or member.is_class) and name in member.parameters):
        return None
    scopes = [path.rsplit(".", depth)[0] for depth in range(path.count(".") + 1)]
    candidates = [f"{scope}.{name}" for scope in scopes]
    if name[0].isupper():  # A class of another public module. A lowercase word could be an option's name.
        candidates += [f"{scope}.{name}" for scope, module in public.items() if module.is_module]
    candidates = [candidate for candidate in candidates if candidate in public and not public[candidate].is_module]
    if name.startswith("pillarbox.") and name in public:
        return name
    return next(iter(candidates), None)
