"""Draw a horizontal bar chart as an SVG image that is narrow enough for a phone."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple
from xml.sax.saxutils import escape

WIDTH = 420
MARGIN = 12
LABEL_WIDTH = 180
VALUE_WIDTH = 62
ROW_HEIGHT = 22

# The image has its own background, so it stays readable if the page's theme differs from the browser's.
STYLE = (
    "text{font:13px system-ui,'PingFang SC','Microsoft YaHei','Noto Sans CJK SC',sans-serif;fill:#1f2328}"
    ".title{font-size:15px}.title,.group{font-weight:600}"
    ".background{fill:#fff}.highlighted{fill:#2f6fb3}.other{fill:#8c959f}"
    "@media(prefers-color-scheme:dark){text{fill:#e6edf3}"
    ".background{fill:#161b22}.highlighted{fill:#6aa7e8}.other{fill:#768390}}"
)


class Bar(NamedTuple):
    """One labeled value."""

    label: str
    value: float
    highlighted: bool


def bar_chart(
    title: str,
    subtitle: str,
    groups: Mapping[str, Sequence[Bar]],
    *,
    decimals: int = 0,
    same_scale: bool = True,
    language: str = "en",
) -> str:
    """Return the SVG. Bars start at zero. Unless ``same_scale`` is set, each group has its own scale."""
    largest = max(bar.value for bars in groups.values() for bar in bars)
    body = [_text(MARGIN, 26, title, "title"), _text(MARGIN, 45, subtitle)]
    y = 45
    for heading, bars in groups.items():
        longest = largest if same_scale else max(bar.value for bar in bars)
        scale = (WIDTH - LABEL_WIDTH - VALUE_WIDTH) / longest
        y += ROW_HEIGHT + 10
        body.append(_text(MARGIN, y, heading, "group"))
        for bar in bars:
            y += ROW_HEIGHT
            length = max(1, round(bar.value * scale))
            style = "highlighted" if bar.highlighted else "other"
            body += [
                _text(MARGIN, y, bar.label),
                f'<rect class="{style}" x="{LABEL_WIDTH}" y="{y - 13}" width="{length}" height="16" rx="2"/>',
                _text(LABEL_WIDTH + length + 5, y, f"{bar.value:,.{decimals}f}"),
            ]

    height = y + 16
    head = (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" width="{WIDTH * 5 // 4}" role="img"'
        f' lang="{language}"><title>{escape(title)}</title><style>{STYLE}</style>'
        f'<rect class="background" width="{WIDTH}" height="{height}" rx="6"/>'
    )
    return "\n".join([head, *body, "</svg>\n"])


def _text(x: int, y: int, content: str, style: str = "label") -> str:
    return f'<text class="{style}" x="{x}" y="{y}">{escape(content)}</text>'
