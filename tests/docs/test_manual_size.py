"""The documentation stays short. Details belong in the reference, and algorithms beside their code."""

from docs_build.markers import GENERATED_MARK
from tests.support.paths import ROOT

DOCS = ROOT / "docs"
OUTSIDE_THE_MANUAL = ("reference/", "internals/", "operations/runbooks.md", "zh/")


def count_words_by_page() -> dict[str, int]:
    """Count as `wc -w` does, including the code."""
    pages = {page.relative_to(DOCS).as_posix(): page for page in DOCS.rglob("*.md")}
    return {
        name: len(page.read_text(encoding="utf-8").split())
        for name, page in pages.items()
        if not name.startswith(OUTSIDE_THE_MANUAL)
    }


def test_the_manual_has_at_most_48_pages() -> None:
    assert 0 < len(count_words_by_page()) <= 48


def test_the_manual_has_at_most_42000_words() -> None:
    words = count_words_by_page()
    longest = sorted(words, key=words.__getitem__, reverse=True)[:5]
    assert sum(words.values()) <= 42_000, f"Move details to the reference. The longest pages are {longest}."


def test_the_english_pages_that_are_not_generated_have_at_most_88000_words() -> None:
    texts = [page.read_text(encoding="utf-8") for page in DOCS.rglob("*.md") if DOCS / "zh" not in page.parents]
    words = sum(len(text.split()) for text in texts if not text.startswith(GENERATED_MARK))
    assert 0 < words <= 88_000, "Remove what another page says, and describe an algorithm beside its code."


def test_the_limits_have_at_most_4500_words() -> None:
    words = len((DOCS / "reference" / "limits.md").read_text(encoding="utf-8").split())
    assert words <= 4_500, "List only what Pillarbox cannot prevent or detect. Move the rest to another reference page."
