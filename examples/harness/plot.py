"""One or two curves as SVG, readable on a light and on a dark ground."""

import math
from collections.abc import Mapping, Sequence

Point = tuple[float, float]

WIDTH, HEIGHT = 760, 300
LEFT, RIGHT, TOP, BASE = 70, 735, 40, 258
COLOURS, KILL = ("#3b82d0", "#c77f1b"), "#d9483b"
FEW = 10
"""Of a curve with no more points, each is drawn."""


def plot(curves: Mapping[str, Sequence[Point]], across: str, up: str, kills: Sequence[tuple[float, str]] = ()) -> str:
    """``across`` and ``up`` name the axes; each kill is a dashed line with its victim's name."""
    points = [point for curve in curves.values() for point in curve] or [(0.0, 0.0)]
    xs, ys = [a for a, _ in points], [b for _, b in points]
    start, end, top = min(xs), max(*xs, min(xs) + 1), max(*ys, 1) * 1.05

    def x(value: float) -> float:
        return round(LEFT + (RIGHT - LEFT) * (value - start) / (end - start), 1)

    def y(value: float) -> float:
        return round(BASE - (BASE - TOP) * value / top, 1)

    body = [_text((LEFT + RIGHT) / 2, HEIGHT - 5, across), _text(12, (TOP + BASE) / 2, up, turn=-90)]
    body += [_text(x(tick), BASE + 17, f"{tick:,}") for tick in _ticks(start, end)]
    for tick in _ticks(0, top):
        body.append(f'<path d="M{LEFT} {y(tick)}H{RIGHT}" stroke="#888" opacity=".3"/>')
        body.append(_text(LEFT - 6, y(tick) + 4, f"{tick:,}", "end"))
    for at, name in kills:
        body.append(f'<path d="M{x(at)} {TOP}V{BASE}" stroke="{KILL}" stroke-dasharray="3 3"/>')
        body.append(_text(x(at) + 3, TOP, f"kill -9 {name}", "start", turn=90))
    for place, (name, curve) in enumerate(curves.items()):
        body += _curve(place, name, [(x(a), y(b)) for a, b in curve])
    svg = f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" role="img" aria-label="{up}">'
    return "\n".join([svg, "<style>text{font:13px system-ui,sans-serif;fill:#808080}</style>", *body, "</svg>\n"])


def _curve(place: int, name: str, points: Sequence[Point]) -> list[str]:
    colour, left, line = COLOURS[place], LEFT + 280 * place, " ".join(f"{x},{y}" for x, y in points)
    return [
        f'<rect x="{left}" y="12" width="10" height="10" fill="{colour}"/>',
        _text(left + 15, 21, name, "start"),
        f'<polyline fill="none" stroke="{colour}" stroke-width="2" points="{line}"/>',
        *(f'<circle cx="{x}" cy="{y}" r="3.5" fill="{colour}"/>' for x, y in points if len(points) <= FEW),
    ]


def _ticks(low: float, high: float) -> range:
    """At most seven round numbers."""
    power = 10 ** max(0, math.floor(math.log10((high - low) / 6)))
    step = next(power * times for times in (1, 2, 5, 10) if 6 * power * times >= high - low)
    return range(math.ceil(low / step) * step, int(high) + 1, step)


def _text(x: float, y: float, words: str, anchor: str = "middle", turn: int = 0) -> str:
    return f'<text transform="translate({x:g} {y:g}) rotate({turn})" text-anchor="{anchor}">{words}</text>'
