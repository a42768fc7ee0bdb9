"""Format tables for a terminal or for Markdown."""

from __future__ import annotations

from collections.abc import Collection, Sequence


def format_number(value: float) -> str:
    """Format with three significant digits, or from 100 on as an integer with thousands separators."""
    return f"{value:.3g}" if value < 100 else f"{value:,.0f}"


def text_table(header: Sequence[str], rows: Sequence[Sequence[str]], right_aligned: Collection[int]) -> str:
    table = [header, *rows]
    widths = [max(map(len, column)) for column in zip(*table, strict=True)]
    lines = []
    for row in table:
        cells = [
            cell.rjust(width) if column in right_aligned else cell.ljust(width)
            for column, (cell, width) in enumerate(zip(row, widths, strict=True))
        ]
        lines.append("  ".join(cells).rstrip())
    lines.insert(1, "  ".join("-" * width for width in widths))
    return "\n".join(lines)


def markdown_table(header: Sequence[str], rows: Sequence[Sequence[str]], right_aligned: Collection[int]) -> str:
    separator = "|" + "|".join("---:" if column in right_aligned else "---" for column in range(len(header))) + "|"
    first, *rest = ("| " + " | ".join(row) + " |" for row in (header, *rows))
    return "\n".join((first, separator, *rest))
