"""Generates the objects that a schedule of backups leaves in a store, without running the schedule."""

from __future__ import annotations

import secrets
from functools import partial

from fastcrc.crc32 import iscsi as crc32c
from msgspec.structs import replace

from flyq.client.backup.creating.merge_plan import plan_merges
from flyq.client.backup.directory import MANIFEST, manifest_name
from flyq.client.backup.manifest import (
    DataFile,
    KeptBackup,
    Manifest,
    PartitionBackup,
    data_file_name,
    decode_manifest,
    encode_manifest,
)
from flyq.records.builder import encode_batch
from tests.support.backup.memory_s3 import MemoryS3, Object

_INTERVAL_MS = 300_000
_MANIFEST_BYTES_PER_FILE = 160


class GeneratedHistory:
    """Replaces a real backup of one topic with a backup for each of its offsets, which the cluster can continue.

    The partitions are equal, so only one is simulated. Data files and earlier manifests are generated when read.
    """

    def __init__(self, store: MemoryS3, prefix: str, record_bytes: int) -> None:
        self._store, self._prefix = store, prefix
        self._real = decode_manifest(store.objects[prefix + MANIFEST].read(), MANIFEST)
        [self._topic] = self._real.metadata.topics
        batch = bytes(encode_batch([self._real.created_ms], [None], [bytes(record_bytes)]))
        [self._epoch] = {file.last_epoch for file in self._real.files()}
        self._after_offset = batch[8:12] + self._epoch.to_bytes(4) + batch[16:]
        self._copies: dict[str, list[DataFile]] = {}
        """Each partition's equivalent of a simulated file."""

    def write(self) -> None:
        for file in self._real.files():
            del self._store.objects[self._prefix + file.name]
        count = self._real.partitions[self._topic.name][0].end_offset
        partition, history = PartitionBackup(0, []), []
        for offset in range(count):
            previous = replace(partition, files=list(partition.files))
            partition.files.append(self._file(offset, offset + 1))
            for _, files in plan_merges({0: partition}):
                partition.replace_files(self._file(files[0].base_offset, files[-1].next_offset))
            for file in partition.files:
                file.listings += 1
                if file.name not in self._copies:
                    self._store_copies(file)
            if previous.files:
                history.append(self._keep(previous, partition, self._real.created_ms - (count - offset) * _INTERVAL_MS))
        for file in partition.files:
            for copy in self._copies[file.name]:
                copy.listings = file.listings
        self._store.put(self._prefix + MANIFEST, self._encode(replace(self._real, history=history[::-1]), partition))

    def _data(self, start: int, end: int) -> bytes:
        return b"".join(offset.to_bytes(8) + self._after_offset for offset in range(start, end))

    def _file(self, start: int, end: int) -> DataFile:
        data = self._data(start, end)
        return DataFile(f"{start}-{end}", start, end, self._real.created_ms, self._epoch, len(data), crc32c(data))

    def _store_copies(self, file: DataFile) -> None:
        stored = Object(file.size, secrets.token_hex(16), partial(self._data, file.base_offset, file.next_offset))
        names = [data_file_name(self._topic.topic_id, n, file.base_offset) for n in range(self._topic.partitions)]
        self._copies[file.name] = [replace(file, name=name) for name in names]
        for name in names:
            self._store.add(self._prefix + name, stored)

    def _keep(self, partition: PartitionBackup, following: PartitionBackup, created_ms: int) -> KeptBackup:
        manifest = replace(self._real, backup_id=secrets.token_hex(8), created_ms=created_ms, history=None)
        summary = replace(manifest.summary(secrets.token_hex(16)), size_bytes=partition.size * self._topic.partitions)
        size = _MANIFEST_BYTES_PER_FILE * len(partition.files) * self._topic.partitions
        stored = Object(size, summary.etag, partial(self._encode, manifest, partition))
        self._store.add(self._prefix + manifest_name(manifest.backup_id), stored)
        merged = {file.name for file in partition.files} - {file.name for file in following.files}
        names = sorted(copy.name for name in merged for copy in self._copies[name])
        return KeptBackup(manifest.backup_id, created_ms + _INTERVAL_MS, files=names, summary=summary)

    def _encode(self, manifest: Manifest, partition: PartitionBackup) -> bytes:
        by_partition = zip(*(self._copies[file.name] for file in partition.files), strict=True)
        partitions = {self._topic.name: [PartitionBackup(0, list(files)) for files in by_partition]}
        return encode_manifest(replace(manifest, partitions=partitions, sequence=partition.end_offset))
