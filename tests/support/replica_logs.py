"""Are the logs of a cluster's brokers the same (I2, I19)?"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from pathlib import Path

from flyq.host.os_filesystem import OsFileSystem
from flyq.metadata.image.group_image import OFFSETS_TOPIC
from flyq.model.errors import UnknownPartition
from flyq.storage.datadir.directory import partition_directories
from flyq.storage.segment.scan import Damage
from flyq.storage.tools.offline import find_segments, iter_batches, iter_records

_FS = OsFileSystem()

Log = dict[int, bytes]
"""Digest of each batch, all its bytes, by its base offset, in the order of the log."""


def read_log(folder: Path) -> Log:
    """Of a partition's folder. Where segments begin is each replica's own matter. Raises `Damage`."""
    found: Log = {}
    for segment in find_segments(_FS, str(folder)):
        for batch in iter_batches(_FS, segment):
            found[batch.header.base_offset] = hashlib.sha256(batch.data).digest()
    return found


def read_live(folder: Path) -> Log:
    """The newest record of each key that is not deleted, by its offset. Raises `Damage`."""
    newest: dict[bytes | None, tuple[int, bytes | None]] = {}
    for segment in find_segments(_FS, str(folder)):
        for batch in iter_batches(_FS, segment):
            newest.update((record.key, (record.offset, record.value)) for record in iter_records(batch))
    return {offset: repr((key, value)).encode() for key, (offset, value) in newest.items() if value is not None}


def folders(data: Path) -> dict[str, Path]:
    """Partition folders of a data folder by their name, the same on every broker."""
    return {name: data / name for name in partition_directories(_FS, str(data))}


def difference(datas: Mapping[int, Path], replicas: Mapping[str, Sequence[int]] = {}) -> str:
    """How the logs of these brokers differ, in words; empty = they do not. Each must hold every partition; a log that
    starts later is compared from there. Of committed offsets what counts is the newest of each: a broker writes that
    log anew from the metadata when it must (O5). A partition in `replicas` must be on exactly those brokers."""
    everywhere = {node: folders(data) for node, data in datas.items()}
    names = set().union(*everywhere.values())
    for name in sorted(names):
        of_groups = name.startswith(OFFSETS_TOPIC)
        logs: dict[int, Log] = {}
        for node, there in everywhere.items():
            if not of_groups and node not in replicas.get(name, everywhere):
                if name in there:
                    return f"node {node} still has {name}"
                continue
            if name not in there:
                return f"node {node} has no {name}"
            try:
                logs[node] = read_live(there[name]) if of_groups else read_log(there[name])
            except (Damage, UnknownPartition, OSError) as error:  # it is being written
                return f"node {node}, {name}: {error!r}"
        start = 0 if of_groups else max((next(iter(log)) for log in logs.values() if log), default=0)
        if found := _difference(name, {node: _tail(log, start) for node, log in logs.items()}):
            return found
    return ""


def _tail(log: Log, start: int) -> list[tuple[int, bytes]]:
    return sorted((offset, what) for offset, what in log.items() if offset >= start)


def _difference(name: str, logs: Mapping[int, list[tuple[int, bytes]]]) -> str:
    first_node, first = next(iter(logs.items()))
    for node, log in logs.items():
        if log != first:
            at = next((a for a, b in zip(first, log, strict=False) if a != b), None)
            where = f"at offset {at[0]}" if at else f"in length, {len(first)} and {len(log)} entries"
            return f"{name} of nodes {first_node} and {node} differ {where}"
    return ""


def batch_count(data: Path) -> int:
    """Batches of all topics together: what there was to compare."""
    return sum(len(read_log(folder)) for name, folder in folders(data).items() if not name.startswith(OFFSETS_TOPIC))
