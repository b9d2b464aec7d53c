"""The Chinese pages exist, and they show the same code as the English pages, whose examples other tests run."""

import re
from pathlib import Path

import pytest

from tests.support.paths import ROOT

DOCS = ROOT / "docs"
CHINESE = DOCS / "zh"
REQUIRED_PAGES = [
    "index.md",
    *(f"getting-started/{name}.md" for name in ("installation", "sqlalchemy", "django", "fastapi")),
    *(f"concepts/{page.name}" for page in (DOCS / "concepts").glob("*.md")),
    "guides/two-services.md",
    "reference/glossary.md",
    "reference/verify.md",
    "operations/checklist.md",
]
TRANSLATED_PAGES = [page.relative_to(CHINESE).as_posix() for page in CHINESE.glob("**/*.md")]
PAIRS = {
    "README.md": (ROOT / "README.md", ROOT / "README.zh-CN.md"),
    **{name: (DOCS / name, CHINESE / name) for name in sorted({*REQUIRED_PAGES, *TRANSLATED_PAGES})},
}

CODE_BLOCK = re.compile(r"^ *```.*?^ *```$", re.M | re.S)
STRING_OR_COMMENT = re.compile(r"""(?P<string>"[^"\n]*"|'[^'\n]*')|(?:^| +)# .*""", re.M)


def remove_comments(code: str) -> str:
    """Remove Python and shell comments. A `#` inside a string does not start a comment."""
    return STRING_OR_COMMENT.sub(lambda match: match["string"] or "", code)


def read_code(page: Path) -> str:
    """Return all code blocks of a page, without their comments."""
    return remove_comments("\n".join(CODE_BLOCK.findall(page.read_text(encoding="utf-8"))))


@pytest.mark.parametrize("name", PAIRS)
def test_a_page_has_a_translation_with_the_same_code(name: str) -> None:
    english, chinese = PAIRS[name]
    assert chinese.exists(), f"Translate {name} and save it as {chinese.relative_to(ROOT)}."
    assert read_code(chinese) == read_code(english), f"Copy the code of {name} to {chinese.relative_to(ROOT)}."


def test_only_comments_are_ignored() -> None:
    assert remove_comments("# one\nadd('a # b', \"c # d\")  # it's two\n") == "\nadd('a # b', \"c # d\")\n"


def test_the_glossaries_define_the_same_terms() -> None:
    english, chinese = (
        re.findall(r"^## (.+)", page.read_text(encoding="utf-8").lower(), re.M)
        for page in PAIRS["reference/glossary.md"]
    )
    assert len(chinese) == len(english)
    for term, heading in zip(english, chinese, strict=True):
        assert term.partition(" (")[0] in heading
