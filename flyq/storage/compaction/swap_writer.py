"""Writes a compacted segment and its index. They have temporary `.swap` names until they replace the source.

Writing starts only when the output differs from the source, so an unchanged segment is not rewritten.
"""

from __future__ import annotations

from collections.abc import Callable

from flyq.host.bulk_writes import BulkWriter
from flyq.host.filesystem import Buffer, FileSystem
from flyq.model.limits import MIB
from flyq.records.batch_scan import scan_run
from flyq.storage.compaction.record_filter import OutputBatch, OutputRun
from flyq.storage.compaction.swap import SWAP_SUFFIX, drop_swap_files, write_indexes
from flyq.storage.segment.active_index import ActiveIndex
from flyq.storage.segment.segment import LOG_SUFFIX, Segment

_CHUNK_BYTES = MIB


class SwapWriter:
    """Writes the batches of one or more source segments to `target`, an empty segment with the base offset of `source`.

    `source` is the first source segment. Call `add` for each batch, `start_writing` before each later source segment,
    and finally `finish` or `abandon`. `on_write` is called with the size of each write. Methods raise `OSError`.
    """

    def __init__(
        self,
        fs: FileSystem,
        directory: str,
        source: Segment,
        target: Segment,
        on_write: Callable[[int], None],
    ) -> None:
        self._fs = fs
        self._directory = directory
        self._source: Segment | None = source
        """The source segment while the output is still identical to it, then None."""
        self._segment = target
        self._on_write = on_write
        self._writer: BulkWriter | None = None
        self._buffers: list[Buffer] = []
        self._buffered_bytes = 0

    @property
    def size(self) -> int:
        """The total size of the batches added so far."""
        return self._segment.size

    def start_writing(self) -> None:
        """Start writing, because the output is about to differ from the source, as when another segment is merged."""
        if self._source is not None:
            self._copy(self._source, self._segment.size)
            self._source = None

    def add(self, written: OutputBatch | OutputRun) -> None:
        """Add the next batch or batches."""
        segment, size = self._segment, len(written.data)
        if not written.unchanged:
            self.start_writing()
        if isinstance(written, OutputRun):
            segment.index_run(segment.size, written.data)
            segment.grow(size, scan_run(written.data).next_offset)
        else:
            segment.index_batch(segment.size, written.base_offset, written.max_timestamp)
            segment.grow(size, written.next_offset)
        if self._source is None:
            self._buffer(written.data)

    def _copy(self, source: Segment, size: int) -> None:
        """Copy the first `size` bytes of the source, which are unchanged."""
        position = 0
        while position < size:
            chunk = source.file().pread(min(_CHUNK_BYTES, size - position), position)
            if not chunk:
                raise FileNotFoundError(2, "the segment was truncated during compaction", source.path)
            self._buffer(chunk)
            position += len(chunk)

    def _buffer(self, data: Buffer) -> None:
        self._buffers.append(data)
        self._buffered_bytes += len(data)
        if self._buffered_bytes >= _CHUNK_BYTES:
            self._write()

    def _write(self) -> None:
        if self._writer is None:
            path = self._segment.stem + LOG_SUFFIX + SWAP_SUFFIX
            self._fs.unlink(path)
            self._writer = BulkWriter(self._fs.open_append(path, exclusive=True))
        if not self._buffers:
            return
        data = b"".join(self._buffers)
        self._writer.write(data)
        self._buffers.clear()
        self._buffered_bytes = 0
        self._on_write(len(data))

    def finish(self) -> Segment | None:
        """Return the segment, sealed and durable under its `.swap` names, or None if nothing changed."""
        if self._source is not None:
            return None
        self._write()
        assert self._writer is not None
        self._writer.file.sync()
        self._writer.file.close()
        segment = self._segment
        index = segment.index
        assert isinstance(index, ActiveIndex)
        write_indexes(self._fs, segment.stem, index.sealed(segment.footer(index)))
        self._fs.sync_dir(self._directory)
        segment.suffix = LOG_SUFFIX + SWAP_SUFFIX
        segment.mark_synced()
        segment.mark_sealed(index)
        return segment

    def abandon(self) -> None:
        """Delete any files written so far."""
        if self._writer is not None:
            self._writer.file.close()
            drop_swap_files(self._fs, self._segment.stem)
