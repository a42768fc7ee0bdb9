"""Render the Prometheus text format (0.0.4) in chunks. `docs/reference/metrics.md` compares prometheus-client."""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import islice
from typing import Any, NamedTuple

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
PIECE = 200
"""Samples of one piece: a fraction of a millisecond."""

_UNSAFE = re.compile(r'[\x00-\x1f\x7f-\x9f\u2028\u2029\ud800-\udfff"\\]')
_ESCAPES = {'"': '\\"', "\\": "\\\\", "\n": "\\n"}


class Snapshot(NamedTuple):
    """A family at one moment. `samples`: (label values, number, or (bounds, counts, sum) for a histogram)."""

    name: str
    help: str
    kind: str
    labels: tuple[str, ...]
    samples: Collection[tuple[tuple[str, ...], Any]]


def pieces(snapshots: Iterable[Snapshot]) -> Iterator[str]:
    """The text in pieces of whole lines. Families of one name are told together, whoever they come from."""
    families: dict[str, list[Snapshot]] = {}
    for snapshot in snapshots:
        families.setdefault(snapshot.name, []).append(snapshot)
    texts: dict[tuple[str, ...], dict[tuple[str, ...], str]] = {}
    for name, parts in families.items():
        first = parts[0]
        meaning = first.help.replace("\\", "\\\\").replace("\n", "\\n")
        yield f"# HELP {name} {meaning}\n# TYPE {name} {first.kind}\n"
        for part in parts:
            known = texts.setdefault(part.labels, {})
            if part.kind == "histogram":
                yield from (_histogram(part, *sample) for sample in part.samples)
                continue
            rest = iter(part.samples)
            while text := _plain(part, islice(rest, PIECE), known):
                yield text


def render(snapshots: Iterable[Snapshot]) -> tuple[bytes, str]:
    """The whole text and its content type."""
    return "".join(pieces(snapshots)).encode(), CONTENT_TYPE


def _plain(part: Snapshot, samples: Iterable[tuple[tuple[str, ...], Any]], known: dict[tuple[str, ...], str]) -> str:
    name, lines = part.name, []
    for values, number in samples:
        text = known.get(values)
        if text is None:
            text = known[values] = _braced(label_pairs(part.labels, values))
        lines.append(f"{name}{text} {_number(number)}\n")
    return "".join(lines)


def _histogram(part: Snapshot, values: tuple[str, ...], cell: tuple[Sequence[float], Sequence[int], float]) -> str:
    """Prometheus counts everything up to a bound."""
    (bounds, counts, total), pairs = cell, label_pairs(part.labels, values)
    lines, seen = [], 0
    for bound, count in zip((*bounds, math.inf), counts, strict=True):
        seen += count
        up_to = f'le="{_number(bound)}"'
        lines.append(f"{part.name}_bucket{_braced([*pairs, up_to])} {seen}.0\n")
    lines.append(f"{part.name}_sum{_braced(pairs)} {_number(total)}\n{part.name}_count{_braced(pairs)} {seen}.0\n")
    return "".join(lines)


def label_pairs(labels: Sequence[str], values: Sequence[str]) -> list[str]:
    """`name="value"`, by the order of names; an empty value is no label."""
    return [f'{label}="{safe(value)}"' for label, value in sorted(zip(labels, values, strict=True)) if value]


def safe(value: str) -> str:
    """Text for between quotes. Control characters, which could command a terminal, are told as `\\xNN`."""
    return _UNSAFE.sub(_escape, value)


def _escape(found: re.Match[str]) -> str:
    character = found[0]
    if character in _ESCAPES:
        return _ESCAPES[character]
    code = ord(character)
    return f"\\\\x{code:02x}" if code < 0x100 else f"\\\\u{code:04x}"


def _braced(pairs: Sequence[str]) -> str:
    return "{" + ",".join(pairs) + "}" if pairs else ""


def _number(number: float) -> str:
    """As prometheus-client writes them."""
    if type(number) is int:
        return f"{number}.0"
    if math.isfinite(number):
        return repr(float(number))
    return "NaN" if math.isnan(number) else "+Inf" if number > 0 else "-Inf"
