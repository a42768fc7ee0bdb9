"""Plot time series as one SVG of small panels, each with its own unit and an axis that starts at 0."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple
from xml.sax.saxutils import escape

COLOURS = ("#0072b2", "#d55e00", "#009e73", "#8a5aa8")
"""Told apart by colour-blind people, too."""
INK, PALE, BAND = "#333333", "#dddddd", "#f1f1f1"
WIDTH, HEIGHT = 470, 190
"""Of a panel with all its words."""
LEFT, RIGHT, TOP, BOTTOM = 52, 12, 40, 24


class Panel(NamedTuple):
    """Some curves of one unit. `limit` is drawn dashed."""

    title: str
    curves: Mapping[str, Sequence[float]]
    limit: float = 0.0


def ticks(highest: float, about: int = 4) -> list[float]:
    """Round numbers from 0 to the first that is not below `highest`."""
    rough = max(highest, 1e-9) / about
    power = 10.0 ** math.floor(math.log10(rough))
    step = next(factor * power for factor in (1, 2, 2.5, 5, 10) if factor * power >= rough * 0.999)
    return [step * number for number in range(math.ceil(highest / step - 1e-9) + 1)] if highest > 0 else [0.0, 1.0]


def draw(panels: Sequence[Panel], minutes: Sequence[float], end: float) -> str:
    """Two panels in a row, from minute 0 to `end`. The sixths of that time that are compared have a grey ground."""
    rows = -(-len(panels) // 2)
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {2 * WIDTH} {rows * HEIGHT}" role="img" '
        f'font-family="system-ui, sans-serif" font-size="11" fill="{INK}">',
        f"<title>{escape(', '.join(panel.title for panel in panels))}</title>",
        '<rect width="100%" height="100%" fill="#ffffff"/>',
    ]
    for at, panel in enumerate(panels):
        x, y = at % 2 * WIDTH, at // 2 * HEIGHT
        parts += [f'<g transform="translate({x} {y})">', *_panel(panel, minutes, end), "</g>"]
    return "\n".join([*parts, "</svg>"]) + "\n"


def _panel(panel: Panel, minutes: Sequence[float], end: float) -> list[str]:
    up = ticks(max(panel.limit, *(max(values) for values in panel.curves.values())))
    right, bottom = WIDTH - RIGHT, HEIGHT - BOTTOM

    def x(minute: float) -> float:
        return round(LEFT + minute / end * (right - LEFT), 1)

    def y(value: float) -> float:
        return round(bottom - value / up[-1] * (bottom - TOP), 1)

    parts = [f'<text x="8" y="16" font-size="13" font-weight="600">{escape(panel.title)}</text>']
    for begin in (end / 6, end * 5 / 6):
        width = round(x(end / 6) - LEFT, 1)
        parts.append(f'<rect x="{x(begin)}" y="{TOP}" width="{width}" height="{bottom - TOP}" fill="{BAND}"/>')
    for value in up:
        parts.append(f'<path d="M{LEFT} {y(value)}H{right}" stroke="{PALE}"/>')
        parts.append(f'<text x="{LEFT - 6}" y="{y(value) + 4}" text-anchor="end">{value:,.10g}</text>')
    parts += [
        f'<text x="{x(minute)}" y="{bottom + 15}" text-anchor="middle">{minute:g}{"" if minute else " min"}</text>'
        for minute in ticks(end, 6)
        if minute <= end
    ]
    if panel.limit:
        parts.append(f'<path d="M{LEFT} {y(panel.limit)}H{right}" stroke="{INK}" stroke-dasharray="5 4"/>')
    label = 8
    for colour, (name, values) in zip(COLOURS, panel.curves.items(), strict=False):
        points = " ".join(f"{x(minute)},{y(value)}" for minute, value in zip(minutes, values, strict=True))
        parts.append(f'<polyline points="{points}" fill="none" stroke="{colour}" stroke-width="1.6"/>')
        if len(panel.curves) == 1:
            break
        parts.append(f'<path d="M{label} 28h14" stroke="{colour}" stroke-width="3"/>')
        parts.append(f'<text x="{label + 18}" y="32">{escape(name)}</text>')
        label += 34 + 6 * len(name)
    return parts
