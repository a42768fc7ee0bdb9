"""Decides which objects of a remote store give a partition's records (U17). Its only I/O is the caller's `read`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import zip_longest
from typing import NamedTuple

from flyq.model.errors import UsageError

HISTORIES = "older", "newer"


class Span(NamedTuple):
    """The offsets of an object from `base` up to `end`, which is exclusive."""

    base: int
    end: int
    name: str


class Batch(NamedTuple):
    """What two objects must agree on."""

    base: int
    end: int
    leader_epoch: int
    crc: int
    is_aborted: bool
    is_hole: bool


Read = Callable[[str, int, int], Iterable[Batch]]
"""Returns an object's batches that have an offset from the first number up to the second."""


class _Divergence(NamedTuple):
    offset: int
    older: Span
    newer: Span
    older_epoch: int
    newer_epoch: int


def one_history(partition: str, spans: Iterable[Span], read: Read, history: str | None) -> tuple[list[Span], list[str]]:
    """Return spans that agree wherever they overlap, and warnings. Raises `UsageError` if `history` cannot decide."""
    kept, warnings = sorted(spans), []
    while found := _divergence(kept, read):
        offset, older, newer, older_epoch, newer_epoch = found
        fact = (
            f"{partition} has two histories from offset {offset}: {older.name} in leader epoch {older_epoch}, and "
            f"{newer.name} in leader epoch {newer_epoch}"
        )
        if older_epoch == newer_epoch:
            raise UsageError(f"{fact}; compare them with `flyq log dump`, and leave one out with --skip-object")
        if history is None:
            raise UsageError(
                f"{fact}. Pass --history older for the records that a recovery abandoned, or --history newer for those "
                "that replaced them"
            )
        warnings.append(f"{fact}; only the {history} one is restored")
        end_of = _end_of_older if history == "older" else _end_of_newer
        clipped = (span._replace(end=end_of(span, found, read)) if span.end > offset else span for span in kept)
        kept = sorted(span for span in clipped if span.base < span.end)
    return kept, warnings


def chain(spans: Iterable[Span]) -> list[Span]:
    """Return the fewest spans that cover the same offsets, clipped so that they do not overlap."""
    pieces: list[Span] = []
    for span in sorted(spans, key=lambda span: (span.base, -span.end, span.name)):
        if pieces and span.end <= pieces[-1].end:
            continue
        if pieces and span.base <= pieces[-1].base:
            pieces[-1] = span._replace(base=pieces[-1].base)
        else:
            pieces.append(span._replace(base=max(span.base, pieces[-1].end) if pieces else span.base))
    return pieces


def uncovered(pieces: Iterable[Span], base: int, end: int) -> Iterator[tuple[int, int]]:
    """Yield the first and the next offset of each range from `base` up to `end` that a `chain` lacks."""
    for piece in pieces:
        if base < min(piece.base, end):
            yield base, min(piece.base, end)
        base = max(base, piece.end)
    if base < end:
        yield base, end


def _divergence(spans: list[Span], read: Read) -> _Divergence | None:
    earlier: list[Span] = []
    for span in spans:
        earlier = [other for other in earlier if other.end > span.base]
        for other in earlier:
            if (offset := _first_difference(other, span, read)) is not None:
                (low, older), (high, newer) = sorted((_at(it, offset, read).leader_epoch, it) for it in (other, span))
                return _Divergence(offset, older, newer, low, high)
        earlier.append(span)
    return None


def _first_difference(first: Span, second: Span, read: Read) -> int | None:
    """Replicas can divide the same removed offsets into different holes."""
    base, end = second.base, min(first.end, second.end)
    sides = [[batch for batch in read(span.name, base, end) if not batch.is_hole] for span in (first, second)]
    for pair in zip_longest(*sides):
        if pair[0] != pair[1]:
            return max(base, min(batch.base for batch in pair if batch is not None))
    return None


def _end_of_older(span: Span, divergence: _Divergence, read: Read) -> int:
    """Leader epochs never decrease within one history (I3)."""
    if _at(span, span.end - 1, read).leader_epoch < divergence.newer_epoch:
        return span.end
    return next(it.base for it in read(span.name, span.base, span.end) if it.leader_epoch >= divergence.newer_epoch)


def _end_of_newer(span: Span, divergence: _Divergence, read: Read) -> int:
    batch = _at(span, max(span.base, divergence.offset), read)
    return span.end if batch.leader_epoch >= divergence.newer_epoch else batch.base


def _at(span: Span, offset: int, read: Read) -> Batch:
    return next(iter(read(span.name, offset, offset + 1)))
