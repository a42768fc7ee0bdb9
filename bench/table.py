"""Format result rows as tables for a terminal or for Markdown."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from pathlib import Path

from bench.rows import BadResults, Row

HEAD = ("workload", "system", "client", "acks", "durability", "metric", "median", "min", "max", "unit", "runs")
NUMBERS = {6, 7, 8, 10}
END = "<!-- end of results -->"


def number(value: float) -> str:
    """Four significant digits with thousands separators."""
    if value >= 1000:
        return f"{value:,.0f}"
    return f"{value:.3g}" if value < 100 else f"{value:.0f}"


def system_name(row: Row) -> str:
    """With the number of nodes when that is not one."""
    return row.system if row.nodes == 1 else f"{row.system} x{row.nodes}"


def cells(row: Row) -> tuple[str, ...]:
    """A row's columns."""
    return (
        row.workload, system_name(row), row.client, row.acks, row.durability, row.metric,
        number(row.median), number(row.min), number(row.max), row.unit, str(row.runs),
    )  # fmt: skip


def text_table(head: Sequence[str], body: Sequence[Sequence[str]], numbers: Collection[int]) -> str:
    """Aligned columns; those of `numbers` to the right."""
    table = [head, *body]
    widths = [max(map(len, column)) for column in zip(*table, strict=True)]
    lines = []
    for line in table:
        columns = zip(line, widths, strict=True)
        lines.append(
            "  ".join(c.rjust(w) if at in numbers else c.ljust(w) for at, (c, w) in enumerate(columns)).rstrip()
        )
    lines.insert(1, "  ".join("-" * width for width in widths))
    return "\n".join(lines)


def markdown_table(head: Sequence[str], body: Sequence[Sequence[str]], numbers: Collection[int]) -> str:
    """The same in Markdown."""
    rule = "|" + "|".join("---:" if at in numbers else "---" for at in range(len(head))) + "|"
    first, *rest = ("| " + " | ".join(line) + " |" for line in (head, *body))
    return "\n".join((first, rule, *rest))


def replace_results(path: Path, text: str, mark: str) -> None:
    """Put `text` between `mark` and `END` in a Markdown file. Raises `BadResults` when it has none."""
    old = path.read_text()
    before, begin, rest = old.partition(mark)
    _, end, after = rest.partition(END)
    if not begin or not end:
        raise BadResults(f"{path} has no place for results: it needs the lines {mark} and {END}")
    path.write_text(f"{before}{mark}\n\n{text}\n\n{END}{after}")
