"""Operations on a share group's whole stored state in one partition: its runs and its pages."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from flyq.model.errors import InvalidRequest, OffsetConflict
from flyq.model.limits import MAX_PARKED_RECORDS, MAX_UNFINISHED_RECORDS
from flyq.model.messages.offset import ShareState
from flyq.model.queues.cancellations import decode_cancellations, encode_cancellations
from flyq.model.queues.share_pages import PageReader, read_pages
from flyq.model.queues.share_runs import LOCK_STATES, Run, decode_runs, delayed_runs, encode_runs, runs_below


class Delays(NamedTuple):
    """The number of records whose delay has not ended, and how long ago the earliest delay ended."""

    not_due: int
    overdue_ms: int


def delays_of(state: ShareState, wall_ms: int) -> Delays:
    runs, pages = delayed_runs(state), read_pages(state.pages)
    not_due = sum(length for due_ms, length in runs if due_ms > wall_ms)
    not_due += sum(len(page) - page.count_due(wall_ms) for page in pages)
    earliest_ms = min([wall_ms, *(due_ms for due_ms, _ in runs), *(page.due_ms for page in pages)])
    return Delays(not_due, wall_ms - earliest_ms)


def first_due_ms(offset: int, state: ShareState) -> int | None:
    """Return the due time of the oldest unfinished record, which is at the stored `offset`."""
    runs = [run for run in decode_runs(offset, state) if run.first == offset]
    found = runs or (page.run_of(offset) for page in read_pages(state.pages))
    return next((run.due_ms for run in found if run is not None and run.due_ms), None)


def with_scheduled(offset: int, state: ShareState, wall_ms: int) -> ShareState:
    """Fill in `scheduled` and `first_unscheduled` in a stored state with this offset, whose `not_due` is set."""
    if not state.not_due:
        return state
    runs, pages = decode_runs(offset, state), [(page, *page.split(wall_ms)) for page in read_pages(state.pages)]
    count = sum(run.end - run.first for run in runs if run.is_scheduled(wall_ms))
    count += sum(len(scheduled) for _, scheduled, _ in pages)
    if not count:
        return state
    first = next((run.first for run in runs if not run.is_scheduled(wall_ms)), state.next)
    for page, _, others in pages:
        first = page.lowest_offset(others, first)
    return replace(state, scheduled=count, first_unscheduled=first)


def with_stored_pages(state: ShareState, stored: ShareState | None) -> ShareState:
    """Fill in the pages, or their data, that `state` omits because they are stored (Q15). Raises `OffsetConflict`."""
    if not state.pages:
        if state.parked and (stored is None or stored.parked != state.parked):
            raise OffsetConflict("the share group's parked records are not stored")
        return replace(state, pages=stored.pages) if stored and state.parked else state
    data = {page.number: page.data for page in stored.pages} if stored else {}
    if not all(page.data or page.number in data for page in state.pages):
        raise OffsetConflict("a page of the share group's parked records is not stored")
    return replace(state, pages=tuple(replace(page, data=page.data or data[page.number]) for page in state.pages))


def restored_state(offset: int, state: ShareState, log_end: int) -> tuple[int, ShareState]:
    """Return an offset and state without locks, for a copy of the log that ends at `log_end` (Q12).

    Raises `MalformedCbor` or `InvalidRequest` if the state is invalid.
    """
    runs = decode_runs(offset, state)
    _validate_pages(state, runs)
    runs, pages = runs_below(runs, log_end), read_pages(state.pages, log_end)
    for run in runs:
        if run.state in LOCK_STATES:
            run.give_back()
    first_parked = min((page.first for page in pages), default=None)
    cancelled = encode_cancellations(decode_cancellations(state.cancelled, log_end)) or None
    offset, state = encode_runs(runs, min(state.next, log_end), sum(map(len, pages)), first_parked)
    # A restored entry counts its checkpoints from 1 again, so its pages need numbers that no checkpoint has.
    renumbered = tuple(replace(each.page, number=-n) for n, each in enumerate(pages, 1))
    return offset, replace(state, pages=renumbered, cancelled=cancelled)


def _validate_pages(state: ShareState, runs: Sequence[Run]) -> None:
    if state.parked and not state.pages:
        raise InvalidRequest(f"a share group has {state.parked} parked records, but no pages")
    seen = {offset for run in runs for offset in range(run.first, run.end)} if state.pages else set()
    for page in map(PageReader, state.pages):
        page.validate()
        offsets, total = page.offsets(), len(seen) + len(page)
        seen.update(offsets)
        if len(seen) != total or max(offsets, default=-1) >= state.next:
            raise InvalidRequest("a share group's parked record is listed twice, or was never delivered")
        if total > MAX_PARKED_RECORDS + MAX_UNFINISHED_RECORDS or page.capacity > 2 * MAX_UNFINISHED_RECORDS:
            raise InvalidRequest("a share group has too many parked records in one partition or page")
