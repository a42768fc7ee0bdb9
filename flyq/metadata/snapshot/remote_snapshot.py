"""The tiered storage section of a metadata snapshot, which docs/internals/tiered-storage.md describes."""

from __future__ import annotations

from functools import partial
from itertools import pairwise
from typing import Any, TypeAlias

import msgspec

from flyq.metadata.image.persistent_map import PersistentMap
from flyq.metadata.image.remote_image import RemoteImage
from flyq.model import cbor
from flyq.model.errors import CorruptState
from flyq.model.ids import PartitionId
from flyq.model.remote_log import ROW_BYTES, Epochs, Page, RemoteLog, Unmarked


class _Log(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    topic_id: int
    partition: int
    prefix: str
    start: int
    end: int
    epochs: Epochs
    transactional: bool
    unmarked: Unmarked
    opened_in_epoch: int
    skipped_to: int
    pages: list[bytes]


RemoteRow: TypeAlias = tuple[str, int, list[_Log], list[tuple[int, int, str]], bool]
REMOTE_LAYOUT: cbor.Layout = {2: [partial(msgspec.convert, type=_Log)]}


def remote_fields(remote: RemoteImage) -> cbor.LazyArray:
    """Convert the metadata of tiered storage to values that are encoded page by page."""

    def lazy_log(partition: PartitionId) -> cbor.LazyArray:
        log = remote.logs[partition]
        return cbor.LazyArray([*log_fields(partition, log), cbor.LazyArray(log.pages, lambda page: page.packed)])

    logs = cbor.LazyArray(sorted(remote.logs), lazy_log)
    return cbor.LazyArray([remote.store_id, remote.retired_at, logs, retired_fields(remote), remote.holds_removals])


def log_fields(partition: PartitionId, log: RemoteLog) -> list[Any]:
    """Convert a remote log, without its pages, to plain values."""
    offsets = log.start, log.end, log.epochs
    return [*partition, log.prefix, *offsets, log.transactional, log.unmarked, log.opened_in_epoch, log.skipped_to]


def retired_fields(remote: RemoteImage) -> list[Any]:
    return sorted([*partition, prefix] for partition, prefix in remote.retired.items())


def remote_from(row: RemoteRow) -> RemoteImage:
    """Raises `CorruptState` if a remote log is inconsistent."""
    store_id, retired_at, logs, retired, holds_removals = row
    return RemoteImage(
        store_id,
        PersistentMap((PartitionId(log.topic_id, log.partition), _log(log)) for log in logs),
        PersistentMap((PartitionId(topic_id, number), prefix) for topic_id, number, prefix in retired),
        retired_at,
        holds_removals,
    )


def _log(row: _Log) -> RemoteLog:
    if all(packed and not len(packed) % ROW_BYTES for packed in row.pages):
        pages = tuple(map(Page.of, row.pages))
        first, end = (pages[0].row(0).base, pages[-1].end) if pages else (row.start, row.start)
        if first <= row.start <= end == row.end and all(a.end == b.row(0).base for a, b in pairwise(pages)):
            rest = row.epochs, row.transactional, row.unmarked, row.opened_in_epoch, row.skipped_to
            return RemoteLog(row.prefix, row.start, row.end, pages, *rest)
    raise CorruptState(f"the metadata snapshot has an invalid remote log {row.prefix[:200]!r}")
