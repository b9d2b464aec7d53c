"""Builds the documentation site. Run it with `make docs`.

Zensical builds `site/` from `docs/`, and `site_check.py` checks the result. `docstrings.py` prepares the docstrings for
the API reference, and `theme/` adds the language switch. `reference/` generates some of the pages in `docs/`.
"""
