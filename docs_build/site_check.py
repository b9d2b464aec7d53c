"""Finds broken links and requests to other servers in the built site.

Zensical's strict mode checks only the links in the Markdown sources. This check reads the HTML, so it also covers the
navigation, images and the API reference.
"""

import re
from collections.abc import Iterator
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit

# The theme downloads a script from a CDN when a page has an element with one of these classes.
CDN_CLASSES = {"mermaid", "glightbox", "pyodide"}
EXTERNAL_STYLE_URL = re.compile(r"""(?:url\(|@import)\s*["']?((?:https?:)?//[^"')\s]+)""")


class Document(HTMLParser):
    """The anchors and URLs of an HTML page or SVG image.

    Attributes:
        links: The URLs that the reader can follow.
        resources: The URLs that the browser loads automatically.
    """

    def __init__(self, path: Path) -> None:
        super().__init__()
        self.anchors: set[str] = set()
        self.classes: set[str] = set()
        self.links: set[str] = set()
        self.resources: set[str] = set()
        self.feed(path.read_text(encoding="utf-8"))

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        for name, value in attrs:
            if not value:
                continue
            if name == "id":
                self.anchors.add(value)
            elif name == "class":
                self.classes.update(value.split())
            elif name == "srcset":
                self.resources.update(candidate.split()[0] for candidate in value.split(","))
            elif name in ("href", "xlink:href", "src", "data", "poster"):
                (self.links if tag == "a" else self.resources).add(value)


def find_problems(site: Path) -> list[str]:
    """Return one line for each problem. A problem that many pages share, as in the navigation, is reported once."""
    site = site.resolve()
    files = sorted(path for path in site.rglob("*") if path.suffix in (".html", ".svg", ".css"))
    documents = {path: Document(path) for path in files if path.suffix != ".css"}
    first_file: dict[str, Path] = {}
    for path in files:
        for url in EXTERNAL_STYLE_URL.findall(path.read_text(encoding="utf-8")):
            first_file.setdefault(f"loads {url} from another server", path)
        if path in documents:
            for problem in _check_document(site, path, documents):
                first_file.setdefault(problem, path)
    return [f"{path.relative_to(site)}: {problem}" for problem, path in first_file.items()]


def _check_document(site: Path, path: Path, documents: dict[Path, Document]) -> Iterator[str]:
    document = documents[path]
    for name in sorted(document.classes & CDN_CLASSES):
        yield f"loads {name} from another server"
    for url in sorted(document.links | document.resources):
        parts = urlsplit(url)
        if parts.scheme or parts.netloc:
            if parts.netloc and url in document.resources:
                yield f"loads {url} from another server"
            continue
        target = _find_target(site, path, unquote(parts.path))
        name = target.relative_to(site) if target.is_relative_to(site) else url
        if not (target.is_relative_to(site) and target.is_file()):
            yield f"links to the missing file {name}"
        elif parts.fragment and target in documents and unquote(parts.fragment) not in documents[target].anchors:
            yield f"links to the missing anchor {name}#{parts.fragment}"


def _find_target(site: Path, page: Path, url_path: str) -> Path:
    """Return the file that a web server would send for a link on `page`."""
    if not url_path:
        return page
    target = (site / url_path[1:] if url_path.startswith("/") else page.parent / url_path).resolve()
    return target / "index.html" if target.is_dir() else target
