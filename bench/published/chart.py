"""The chart of the results page. Its axis is logarithmic, so half the speed and twice the speed get equal bars."""

from __future__ import annotations

import math
from collections.abc import Callable
from html import escape

from bench.published.comparison import Comparison, compare
from bench.published.plan import SECTIONS
from bench.published.results import Results

_WIDTH, _LEFT, _RIGHT, _TOP, _STEP = 760, 290, 640, 48, 21
# The background is opaque, because a site's theme can differ from the browser's color scheme.
_STYLE = """<style>
text { font: 13px sans-serif; fill: #1f2328 } .title { font-weight: bold }
.middle { text-anchor: middle } .end { text-anchor: end }
.page { fill: #fff } .grid { stroke: #d8dee4 } .ink { stroke: #1f2328 }
.better { fill: #4493e0 } .worse { fill: #e8822e } .overlap { fill: #9198a1 }
@media (prefers-color-scheme: dark) {
  text { fill: #e6edf3 } .page { fill: #131416 } .grid { stroke: #363c44 } .ink { stroke: #e6edf3 }
}
</style>"""


def _text(x: float, y: float, text: str, style: str = "") -> str:
    return f'<text x="{x:.0f}" y="{y + 4:.0f}" class="{style}">{escape(text.replace("`", ""))}</text>'


def _bar(comparison: Comparison, y: int, position: Callable[[float], float]) -> list[str]:
    left, right = sorted((position(1), position(comparison.ratio)))
    style = "overlap" if comparison.overlaps else "better" if comparison.ratio > 1 else "worse"
    low, high = position(comparison.low), position(comparison.high)
    return [
        f'<rect x="{left:.1f}" y="{y - 7}" width="{right - left:.1f}" height="14" class="{style}"/>',
        f'<path d="M{low:.1f} {y - 3}v6m0 -3H{high:.1f}m0 -3v6" class="ink"/>',
        _text(_WIDTH - 12, y, comparison.text, "end"),
    ]


def draw(results: Results) -> str:
    """Return an SVG image with a bar for each line that compares two systems."""
    sections = [
        section._replace(lines=tuple(line for line in section.lines if results.has(line.rows)))
        for section in SECTIONS
        if section.other
    ]
    comparisons = {line: compare(results, line) for section in sections for line in section.lines}
    ends = [math.log2(end) for each in comparisons.values() for end in (each.low, each.high)]
    first, last = math.floor(min([-2, *ends])), math.ceil(max([2, *ends]))

    def position(ratio: float) -> float:
        return _LEFT + (_RIGHT - _LEFT) * (math.log2(ratio) - first) / (last - first)

    parts = [_text(position(1) - 10, 16, "← FlyQ is worse", "end"), _text(position(1) + 10, 16, "FlyQ is better →")]
    powers = [power for power in range(first, last + 1) if last - first < 10 or power % 2 == 0]
    parts += [_text(position(2**power), 38, f"{2 ** abs(power)}×", "middle") for power in powers]
    y = _TOP - _STEP
    for section in sections:
        y += _STEP + 10
        parts.append(_text(12, y, f"{section.title}, against {section.other}", "title"))
        for power in powers:
            path = f"M{position(2**power):.1f} {y + 11}v{_STEP * len(section.lines)}"
            parts.append(f'<path d="{path}" class="{"grid" if power else "ink"}"/>')
        for line in section.lines:
            y += _STEP
            parts.append(_text(12, y, line.label))
            parts += _bar(comparisons[line], y, position)
    height = y + _STEP
    head = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{_WIDTH}" height="{height}" viewBox="0 0 {_WIDTH} {height}">',
        "<title>FlyQ compared with Kafka and Celery</title>",
        _STYLE,
        '<rect width="100%" height="100%" rx="6" class="page"/>',
    ]
    return "\n".join([*head, *parts, "</svg>\n"])
