"""The runbooks that `pillarbox runbook` prints, on one page. Each runbook's name is its anchor."""

import re
from collections.abc import Iterator

from docs_build.reference.markdown import heading, table
from pillarbox.ops.status.diagnose import runbook, runbooks


def generate() -> Iterator[str]:
    texts = {name: runbook(name).removeprefix("# ").split("\n", 1) for name in runbooks()}
    yield table(("Name", "Subject"), [(f"[`{name}`](#{name})", title) for name, (title, _) in texts.items()])
    for name, (title, body) in texts.items():
        yield heading(title, name)
        yield f"`pillarbox runbook {name}`"
        body = re.sub(r"`pillarbox runbook ([a-z-]+)`", r"[\g<0>](#\1)", body.strip())
        # The runbooks are CommonMark. Python-Markdown needs four spaces to keep a block inside a list item.
        yield re.sub(r"^ {2,3}(?=\S)", "    ", body, flags=re.MULTILINE)
