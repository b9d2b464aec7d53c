"""Extract translatable messages. `python -m tests.catalogs` updates the `.po` files, ready for translating."""

from dataclasses import dataclass
from pathlib import Path

from babel.messages.catalog import Catalog
from babel.messages.extract import extract_from_file
from babel.messages.pofile import read_po, write_po

ROOT = Path(__file__).parent.parent
EXTRACTORS = {".py": "python", ".html": "jinja2.ext:babel_extract"}
KEYWORDS = {"_": None, "gettext": None, "ngettext": (1, 2)}


@dataclass(frozen=True)
class CatalogFile:
    """A `.po` file, the directory of its sources, and a pattern for documents that are translated as a whole."""

    path: Path
    sources: Path
    documents: str | None = None

    def read(self) -> Catalog:
        with self.path.open("rb") as file:
            return read_po(file, abort_invalid=True)

    def extract(self) -> Catalog:
        """Return the messages that the sources contain now."""
        messages = Catalog()
        for path in sorted(path for path in self.sources.rglob("*") if path.suffix in EXTRACTORS):
            if path.suffix == ".py" and "gettext(" not in path.read_text("utf-8"):
                continue
            for _, message_id, _, _ in extract_from_file(
                EXTRACTORS[path.suffix], path, KEYWORDS, options={"silent": "false"}
            ):
                messages.add(message_id)
        for path in sorted(self.sources.glob(self.documents)) if self.documents else ():
            messages.add(path.read_text("utf-8"))
        return messages

    def update(self) -> None:
        """Add new messages and drop unused ones. A reworded message keeps its old translation, marked as fuzzy."""
        catalog = self.read()
        catalog.update(self.extract(), update_creation_date=False)
        self.write(catalog)

    def write(self, catalog: Catalog) -> None:
        with self.path.open("wb") as file:
            write_po(file, catalog, width=10_000, no_location=True, ignore_obsolete=True)


CATALOGS = [
    CatalogFile(ROOT / "src/pillarbox/ops/dashboard/locale/zh.po", ROOT / "src/pillarbox", "ops/runbooks/*.md"),
    CatalogFile(ROOT / "lab/src/pillarbox_lab/report/locale/zh.po", ROOT / "lab/src/pillarbox_lab"),
]

if __name__ == "__main__":
    for catalog_file in CATALOGS:
        catalog_file.update()
