"""Selects adjacent index files and merges them in bounded memory.

Merging speeds up lookups but costs writes. A run of adjacent files is merged when it has enough files and the largest
holds at most half of the run's bytes, so each byte is rewritten about log2(size) times.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from operator import itemgetter

from flyq.model.limits import MIB
from flyq.secondary.file_format import Places, Postings
from flyq.secondary.file_writer import Span
from flyq.secondary.index_file import IndexFile
from flyq.secondary.part import MAX_SPAN

SMALL_BYTES = 4 * MIB
SMALL_FILES = 3
"""At least this many adjacent files are merged if their total size is below `SMALL_BYTES`."""
MANY_FILES = 9
"""At least this many adjacent files are merged if their total size is below `LARGEST_BYTES`."""
LARGEST_BYTES = 128 * MIB


def runs_of_files(pieces: Iterable[object]) -> list[list[IndexFile]]:
    """Return the runs of two or more contiguous files that span at most `MAX_SPAN` offsets."""
    runs: list[list[IndexFile]] = [[]]
    for piece in pieces:
        if not isinstance(piece, IndexFile):
            continue
        if runs[-1] and runs[-1][-1].next_offset != piece.base:
            runs.append([])
        runs[-1].append(piece)
    return [run for run in runs if len(run) > 1 and run[-1].next_offset - run[0].base <= MAX_SPAN]


def merged_span(field: str, files: Sequence[IndexFile]) -> Span:
    """Return the range and statistics of the merged file."""
    footers = [file.footer for file in files]
    return Span(
        field,
        footers[0].base,
        footers[-1].next_offset,
        footers[-1].epoch,
        sum(footer.records for footer in footers),
        sum(footer.terms for footer in footers),
        sum(footer.failures for footer in footers),
    )


def merged_postings(files: Sequence[IndexFile]) -> Iterator[Postings]:
    """Yield the merged postings in term order, holding one block per file in memory. Raises `IndexDamaged`."""
    sources = [file.lots() for file in files]
    held = [next(source, None) for source in sources]
    while lots := [lot for lot in held if lot is not None]:
        bound = min(lot.terms[-1] for lot in lots)
        pairs: list[tuple[bytes, Places]] = []
        for number, lot in enumerate(held):
            if lot is not None:
                end = bisect_right(lot.terms, bound)
                pairs += zip(lot.terms[:end], lot.places[:end], strict=True)
                more = end < len(lot.terms)
                held[number] = Postings(lot.terms[end:], lot.places[end:]) if more else next(sources[number], None)
        pairs.sort(key=itemgetter(0))  # stable, so each term's offsets stay in file order
        yield _joined(pairs)


def _joined(pairs: Sequence[tuple[bytes, Places]]) -> Postings:
    """Combine the offsets of equal terms."""
    found = dict(pairs)
    if len(found) < len(pairs):
        places: dict[bytes, list[int]] = {term: [] for term in found}
        for term, some in pairs:
            places[term].extend((some,) if isinstance(some, int) else some)
        return Postings(list(places), list(places.values()))
    return Postings(list(found), list(found.values()))


def files_to_merge(sizes: Sequence[int]) -> tuple[int, int] | None:
    """Given the sizes of contiguous files, return the range [first, end) to merge, or None if no merge is needed."""
    for at_least, most in ((SMALL_FILES, SMALL_BYTES), (MANY_FILES, LARGEST_BYTES)):
        found = _longest(sizes, at_least, most)
        if found is not None:
            return found
    return None


def _longest(sizes: Sequence[int], at_least: int, most: int) -> tuple[int, int] | None:
    """Return the longest run worth merging that totals less than `most` bytes, preferring the oldest."""
    best: tuple[int, int] | None = None
    first = total = 0
    for end, size in enumerate(sizes, 1):
        total += size
        while total >= most and first < end:
            total -= sizes[first]
            first += 1
        count = end - first
        if count < at_least or (best is not None and count <= best[1] - best[0]):
            continue
        if 2 * max(sizes[first:end]) <= total:
            best = (first, end)
    return best
