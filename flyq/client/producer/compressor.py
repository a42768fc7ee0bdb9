"""Compresses a producer's batches without stalling the event loop.

Large batches go to a thread. Small ones are compressed in the loop, a millisecond at a time, because a thread would
wait longer for the GIL than the work takes.
"""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress

from flyq.client.events import log
from flyq.client.producer.batch import Batch
from flyq.client.producer.queues import PartitionQueue
from flyq.model.limits import KIB
from flyq.records.builder import compress_batch
from flyq.records.formats.compression import NONE

_INLINE_BYTES = 64 * KIB
"""The maximum number of bytes that the event loop compresses in one call."""
_MAX_STEP_SECONDS = 0.001
_MAX_BYTES_PER_THREAD = 4096 * KIB


def defer_compression(queues: list[PartitionQueue], submit: Callable[[Batch], None]) -> list[PartitionQueue]:
    """Return the queues that can be sent now. Pass the first batch of each other queue to `submit` for compression.

    Nothing is submitted if the uncompressed first batches are small enough in total to be compressed while sending.
    """
    uncompressed = [queue for queue in queues if queue.batches and not queue.batches[0].compressed]
    inline = sum(queue.batches[0].size for queue in uncompressed) <= _INLINE_BYTES
    for queue in uncompressed:
        batch = queue.batches[0]
        if not inline and not batch.compressing:
            submit(batch)
            if batch is queue.open:
                queue.open = None  # later records must go to a new batch
    return [queue for queue in queues if queue.batches and not queue.batches[0].compressing]


class Compressor:
    """Compresses one producer's batches. `on_ready` is called when compressed batches can be sent."""

    def __init__(self, codec: int, on_ready: Callable[[], None]) -> None:
        self._codec = codec
        self._on_ready = on_ready
        self._loop = asyncio.get_running_loop()
        self._batches: deque[Batch] = deque()
        self._running = False

    def submit(self, batch: Batch) -> None:
        """Queue a batch for compression. No more records may be added to it."""
        batch.compressing = True
        self._batches.append(batch)
        if not self._running:
            self._running = True
            self._loop.call_soon(self._step)

    def _step(self) -> None:
        until = self._loop.time() + _MAX_STEP_SECONDS
        large: dict[Batch, bytearray] = {}
        size = 0
        while self._batches and size < _MAX_BYTES_PER_THREAD and self._loop.time() < until:
            batch = self._batches.popleft()
            if batch.done or batch.moved:  # `moved`: other batches have taken over its records
                continue
            uncompressed = batch.seal(NONE)
            if len(uncompressed) <= _INLINE_BYTES:
                batch.set_compressed(self._compress(uncompressed))
            else:
                large[batch] = uncompressed
                size += len(uncompressed)
        if not large:
            self._finish(large)
            return
        try:
            # Do not use the loop's default executor: its threads may all be waiting for this producer.
            threading.Thread(target=self._compress_in_thread, args=(large,), name="flyq-compress", daemon=True).start()
        except RuntimeError:  # the interpreter is shutting down, or the thread limit is reached
            self._compress_in_thread(large)

    def _compress_in_thread(self, large: dict[Batch, bytearray]) -> None:
        results = {batch: self._compress(uncompressed) for batch, uncompressed in large.items()}
        with suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(self._finish, results)

    def _compress(self, uncompressed: bytearray) -> bytearray:
        try:
            return compress_batch(uncompressed, self._codec)
        except Exception:
            log.exception("compression failed; the batch is sent uncompressed")
            return uncompressed

    def _finish(self, results: dict[Batch, bytearray]) -> None:
        for batch, data in results.items():
            batch.set_compressed(data)
        self._running = bool(self._batches)
        if self._running:
            self._loop.call_soon(self._step)
        self._on_ready()
