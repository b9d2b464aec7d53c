"""Find the Python examples on a page of the documentation."""

import re
from pathlib import Path

BLOCK = re.compile(r"(?:^<!-- (?P<directive>[^\n]*) -->\n)?^```python\n(?P<code>.*?)^```$", re.M | re.S)


def blocks(page: Path) -> list[tuple[str, str]]:
    """Return the directive comment and the code of each Python block on a page."""
    return [(match["directive"] or "", match["code"]) for match in BLOCK.finditer(page.read_text())]
