"""Converts docstrings to the Markdown of the API reference.

Docstrings stay easy to read in an editor and in `help()`: they have no code fences and no link syntax. These functions
add both when the site is built.
"""

import re
import textwrap
from collections.abc import Callable

INTERNAL_METHODS = (
    "pillarbox.ConsumerStats.increment",
    "pillarbox.Resource.__init__",
    "pillarbox.RunningConsumer.__init__",
    "pillarbox.ops.DeadLetters.__init__",
)
"""The methods of public classes that only Pillarbox calls. The reference omits them."""

EXAMPLE_SECTION = re.compile(r"^Example:\n((?: {4}.*\n|\n(?= {4}))+)", re.MULTILINE)
INTRODUCED_BLOCK = re.compile(r"(?<=:\n\n)(?: {4}.*\n|\n(?= {4}))+")
DOCTEST = re.compile(r"^>>> .*\n(?:.+\n|\n(?=>>> ))*", re.MULTILINE)
FENCE_OR_REFERENCE = re.compile(
    r"(?P<fence>```.*?```)|(?P<ticks>``?)(?P<code>[^`]+)(?P=ticks)|(?P<error>PB-\d{3})|(?P<page>docs/[\w/-]+\.md)",
    re.DOTALL,
)


def fence_examples(docstring: str) -> str:
    """Put the code of the `Example:` section, and indented blocks that follow a colon, between code fences."""
    parts = EXAMPLE_SECTION.split(docstring + "\n")  # The odd parts are the bodies of Example sections.
    return "".join(
        "Example:\n" + textwrap.indent(_fence_example(textwrap.dedent(part)), "    ")
        if index % 2
        else INTRODUCED_BLOCK.sub(lambda block: _fence(block[0], "text"), part)
        for index, part in enumerate(parts)
    ).rstrip()


def _fence_example(example: str) -> str:
    if DOCTEST.search(example):
        return DOCTEST.sub(lambda block: _fence(block[0], "pycon"), example)
    if INTRODUCED_BLOCK.search(example):
        return INTRODUCED_BLOCK.sub(lambda block: _fence(block[0], "python"), example)
    return _fence(example, "python")


def _fence(code: str, language: str) -> str:
    return f"```{language}\n{textwrap.dedent(code)}```\n"


def link_references(docstring: str, resolve: Callable[[str], str | None]) -> str:
    """Link the public names, error codes and documentation pages that a docstring mentions.

    Args:
        docstring: The text, in which examples are already fenced.
        resolve: Returns the full path of a public name, or None for any other text in backticks.
    """

    def link(match: re.Match[str]) -> str:
        text = match["error"] or match["page"] or match["code"] or ""
        if re.fullmatch(r"PB-\d{3}", text):
            return f"[{text}](../errors.md#{text.lower()})"
        if re.fullmatch(r"docs/[\w/-]+\.md", text):
            return f"[{text.removeprefix('docs/').removesuffix('.md')}](../../{text.removeprefix('docs/')})"
        path = resolve(text.removesuffix("()")) if text else None
        return f"[`{text}`][{path}]" if path else match[0]

    return FENCE_OR_REFERENCE.sub(link, docstring)
