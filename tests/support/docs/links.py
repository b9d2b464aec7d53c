"""Read the links and anchors of a Markdown text as GitHub does."""

import re
from collections import Counter

FENCED_CODE = re.compile(r"^ *```.*?^ *```$", re.M | re.S)
CODE_SPAN = re.compile(r"(`+)[^`]+\1")
LINK = re.compile(r'\]\(([^)\s]+)\)|\b(?:href|src|srcset)="([^"]+)"')


def find_relative_links(text: str) -> list[str]:
    prose = CODE_SPAN.sub("", FENCED_CODE.sub("", text))
    targets = [markdown or html for markdown, html in LINK.findall(prose)]
    return [target for target in targets if not re.match(r"[a-z]+:", target)]


def find_anchors(text: str) -> set[str]:
    """Return the `<a id>` targets and the anchors of the headings. A repeated heading gets `-1`, `-2` and so on."""
    prose = FENCED_CODE.sub("", text)
    anchors = set(re.findall(r'<a id="([^"]+)">', prose))
    seen: Counter[str] = Counter()
    for heading in re.findall(r"^#{1,6} (.+)", prose, re.M):
        title = re.sub(r"\]\([^)]*\)", "", heading)
        slug = re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-")
        anchors.add(f"{slug}-{seen[slug]}" if seen[slug] else slug)
        seen[slug] += 1
    return anchors
