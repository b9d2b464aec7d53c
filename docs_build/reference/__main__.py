"""`python -m docs_build.reference`: rewrite the generated pages."""

from docs_build.reference import render_pages

if __name__ == "__main__":
    for path, text in render_pages().items():
        path.write_text(text, encoding="utf-8", newline="\n")
