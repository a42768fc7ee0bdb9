"""Render the Prometheus text format (0.0.4) in chunks, so that the caller can yield to the event loop between them."""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import islice
from typing import Any, NamedTuple

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
CHUNK_SAMPLES = 200
"""Samples per chunk. Rendering this many takes a fraction of a millisecond."""

_UNSAFE = re.compile(r'[\x00-\x1f\x7f-\x9f\u2028\u2029\ud800-\udfff"\\]')
_ESCAPES = {'"': '\\"', "\\": "\\\\", "\n": "\\n"}


class Snapshot(NamedTuple):
    """A metric family at one moment.

    Each sample is (label values, value). A histogram's value is (bounds, counts, sum).
    """

    name: str
    help: str
    kind: str
    labels: tuple[str, ...]
    samples: Collection[tuple[tuple[str, ...], Any]]


def render_chunks(snapshots: Iterable[Snapshot]) -> Iterator[str]:
    """Yield the text in chunks of whole lines. Snapshots with the same name form one family, whatever their source."""
    families: dict[str, list[Snapshot]] = {}
    for snapshot in snapshots:
        families.setdefault(snapshot.name, []).append(snapshot)
    texts: dict[tuple[str, ...], dict[tuple[str, ...], str]] = {}
    for name, parts in families.items():
        first = parts[0]
        meaning = first.help.replace("\\", "\\\\").replace("\n", "\\n")
        yield f"# HELP {name} {meaning}\n# TYPE {name} {first.kind}\n"
        for part in parts:
            label_cache = texts.setdefault(part.labels, {})
            if part.kind == "histogram":
                yield from (_render_histogram(part, *sample) for sample in part.samples)
                continue
            rest = iter(part.samples)
            while text := _render_samples(part, islice(rest, CHUNK_SAMPLES), label_cache):
                yield text


def render(snapshots: Iterable[Snapshot]) -> tuple[bytes, str]:
    """Return the whole text and its content type."""
    return "".join(render_chunks(snapshots)).encode(), CONTENT_TYPE


def within_size(text: bytes, limit: int) -> bytes:
    """Shorten rendered metrics to `limit` bytes by replacing the largest ones with a comment that names them."""
    if len(text) <= limit:
        return text
    families = re.split(rb"\n(?=# HELP )", text.removesuffix(b"\n"))
    size = len(text)
    for position in sorted(range(len(families)), key=lambda position: -len(families[position])):
        if size <= limit:
            break
        comment = b"# %s is left out because of the size limit" % families[position].split(b" ", 3)[2]
        size += len(comment) - len(families[position])
        families[position] = comment
    return b"\n".join(families) + b"\n"


def _render_samples(
    part: Snapshot, samples: Iterable[tuple[tuple[str, ...], Any]], label_cache: dict[tuple[str, ...], str]
) -> str:
    name, lines = part.name, []
    for values, number in samples:
        text = label_cache.get(values)
        if text is None:
            text = label_cache[values] = _braced(label_pairs(part.labels, values))
        lines.append(f"{name}{text} {_number(number)}\n")
    return "".join(lines)


def _render_histogram(
    part: Snapshot, values: tuple[str, ...], cell: tuple[Sequence[float], Sequence[int], float]
) -> str:
    """Render the histogram of one set of label values, with the cumulative bucket counts that Prometheus expects."""
    (bounds, counts, total), pairs = cell, label_pairs(part.labels, values)
    lines, cumulative = [], 0
    for bound, count in zip((*bounds, math.inf), counts, strict=True):
        cumulative += count
        up_to = f'le="{_number(bound)}"'
        lines.append(f"{part.name}_bucket{_braced([*pairs, up_to])} {cumulative}.0\n")
    lines.append(
        f"{part.name}_sum{_braced(pairs)} {_number(total)}\n{part.name}_count{_braced(pairs)} {cumulative}.0\n"
    )
    return "".join(lines)


def label_pairs(labels: Sequence[str], values: Sequence[str]) -> list[str]:
    """Return `name="value"` pairs sorted by name, omitting labels with empty values."""
    return [f'{label}="{escape_label(value)}"' for label, value in sorted(zip(labels, values, strict=True)) if value]


def escape_label(value: str) -> str:
    """Escape a label value. Control characters, which a terminal could interpret, become `\\xNN`."""
    return _UNSAFE.sub(_escape, value)


def _escape(match: re.Match[str]) -> str:
    character = match[0]
    if character in _ESCAPES:
        return _ESCAPES[character]
    code = ord(character)
    return f"\\\\x{code:02x}" if code < 0x100 else f"\\\\u{code:04x}"


def _braced(pairs: Sequence[str]) -> str:
    return "{" + ",".join(pairs) + "}" if pairs else ""


def _number(number: float) -> str:
    """Format a number as prometheus-client does."""
    if type(number) is int:
        return f"{number}.0"
    if math.isfinite(number):
        return repr(float(number))
    return "NaN" if math.isnan(number) else "+Inf" if number > 0 else "-Inf"
