"""Plot one or two curves as an SVG that is readable on light and dark backgrounds."""

import math
from collections.abc import Mapping, Sequence

Point = tuple[float, float]

WIDTH = 760
HEIGHT = 300
LEFT = 70
RIGHT = 735
TOP = 40
BASE = 258
COLORS = ("#3b82d0", "#c77f1b")
KILL = "#d9483b"
MAX_DRAWN_POINTS = 10
"""Individual points are drawn only for curves with at most this many points."""


def plot(
    curves: Mapping[str, Sequence[Point]], x_label: str, y_label: str, kills: Sequence[tuple[float, str]] = ()
) -> str:
    """Return the SVG. Each kill is a dashed line labeled with the name of the process."""
    points = [point for curve in curves.values() for point in curve] or [(0.0, 0.0)]
    xs = [a for a, _ in points]
    ys = [b for _, b in points]
    start = min(xs)
    end = max(*xs, min(xs) + 1)
    top = max(*ys, 1) * 1.05

    def x(value: float) -> float:
        return round(LEFT + (RIGHT - LEFT) * (value - start) / (end - start), 1)

    def y(value: float) -> float:
        return round(BASE - (BASE - TOP) * value / top, 1)

    body = [_text((LEFT + RIGHT) / 2, HEIGHT - 5, x_label), _text(12, (TOP + BASE) / 2, y_label, rotation=-90)]
    body += [_text(x(tick), BASE + 17, f"{tick:,}") for tick in _ticks(start, end)]
    for tick in _ticks(0, top):
        body.append(f'<path d="M{LEFT} {y(tick)}H{RIGHT}" stroke="#888" opacity=".3"/>')
        body.append(_text(LEFT - 6, y(tick) + 4, f"{tick:,}", "end"))

    for at, name in kills:
        body.append(f'<path d="M{x(at)} {TOP}V{BASE}" stroke="{KILL}" stroke-dasharray="3 3"/>')
        body.append(_text(x(at) + 3, TOP, f"kill -9 {name}", "start", rotation=90))

    for index, (name, curve) in enumerate(curves.items()):
        body += _curve(index, name, [(x(a), y(b)) for a, b in curve])

    svg = f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" role="img" aria-label="{y_label}">'
    return "\n".join([svg, "<style>text{font:13px system-ui,sans-serif;fill:#808080}</style>", *body, "</svg>\n"])


def _curve(index: int, name: str, points: Sequence[Point]) -> list[str]:
    color = COLORS[index]
    left = LEFT + 280 * index
    line = " ".join(f"{x},{y}" for x, y in points)

    elements = [
        f'<rect x="{left}" y="12" width="10" height="10" fill="{color}"/>',
        _text(left + 15, 21, name, "start"),
        f'<polyline fill="none" stroke="{color}" stroke-width="2" points="{line}"/>',
    ]
    if len(points) <= MAX_DRAWN_POINTS:
        elements += [f'<circle cx="{x}" cy="{y}" r="3.5" fill="{color}"/>' for x, y in points]
    return elements


def _ticks(low: float, high: float) -> range:
    """Return at most seven round tick values."""
    power = 10 ** max(0, math.floor(math.log10((high - low) / 6)))
    step = next(power * times for times in (1, 2, 5, 10) if 6 * power * times >= high - low)
    return range(math.ceil(low / step) * step, int(high) + 1, step)


def _text(x: float, y: float, label: str, anchor: str = "middle", rotation: int = 0) -> str:
    return f'<text transform="translate({x:g} {y:g}) rotate({rotation})" text-anchor="{anchor}">{label}</text>'
