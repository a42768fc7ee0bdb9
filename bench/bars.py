"""Rows as an SVG of panels with horizontal bars: the median from 0, and a line from the lowest to the highest."""

from __future__ import annotations

from collections.abc import Sequence
from xml.sax.saxutils import escape

from bench.rows import Row
from bench.table import number
from bench.targets import RATES

OWN, OTHER, INK = "#0072b2", "#b4b4b4", "#333333"
WIDTH, LABEL, BAR, LINE = 560, 300, 195, 16
"""Of a panel, its names, its longest bar; the height of a row."""


def draw(grid: Sequence[Sequence[Sequence[Row]]]) -> str:
    """Lines of panels. The rows of a panel are of one workload, metric and number of nodes; it has its own scale."""
    parts, top = [], 0
    for panels in grid:
        for at, rows in enumerate(panels):
            parts += [f'<g transform="translate({at * WIDTH} {top})">', *_panel(rows), "</g>"]
        top += LINE * (max(map(len, panels)) + 3)
    head = (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH * max(map(len, grid))} {top}" role="img" '
        f'font-family="system-ui, sans-serif" font-size="11" fill="{INK}">'
    )
    return "\n".join([head, '<rect width="100%" height="100%" fill="#ffffff"/>', *parts, "</svg>"]) + "\n"


def _panel(rows: Sequence[Row]) -> list[str]:
    """The best first, those that wait for the disk apart. One slow run must not flatten all bars: its line is cut."""
    first = rows[0]
    more = first.metric in RATES
    figure = first.unit if first.metric in (first.unit, "us") else f"{first.metric} {first.unit}"
    nodes = "one node" if first.nodes == 1 else f"{first.nodes} nodes"
    title = f"{first.workload}, {nodes}: {figure}, {'more' if more else 'less'} is better"
    parts = [f'<text x="8" y="20" font-size="13" font-weight="600">{escape(title)}</text>']
    end = min(max(row.max for row in rows), 1.5 * max(row.median for row in rows))
    ordered = sorted(rows, key=lambda row: (row.durability == "fsync", -row.median if more else row.median))
    for at, row in enumerate(ordered):
        y = LINE * (at + 2) + (6 if row.durability == "fsync" else 0)
        low, median, high = (min(value / end, 1) * BAR for value in (row.min, row.median, row.max))
        name = f"{'FlyQ ' if row.system == 'flyq' else ''}{row.client} ({row.durability})".removesuffix(" (-)")
        colour = OWN if row.system == "flyq" else OTHER
        parts += [
            f'<text x="{LABEL - 6}" y="{y + 10}" text-anchor="end">{escape(name)}</text>',
            f'<rect x="{LABEL}" y="{y}" width="{median:.1f}" height="12" fill="{colour}"/>',
            f'<path d="M{LABEL + low:.1f} {y + 6}H{LABEL + high:.1f}" stroke="{INK}"/>',
            f'<text x="{LABEL + high + 4:.1f}" y="{y + 10}">{number(row.median)}</text>',
        ]
    return parts
