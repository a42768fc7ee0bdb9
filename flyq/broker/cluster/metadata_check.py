"""Compare checksums of this broker's metadata and the voters' metadata at the same Raft index (M13).

The broker stops if a majority of the voters agree on a checksum that differs from its own.

A COMPARE_METADATA request is `[VERSION, index, checksum]`. The response is `[checksum]` of the peer's metadata at that
index, or `[null]` if that metadata is not available. `VERSION` changes with the definition of the checksum.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter, deque
from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from flyq.broker.cluster.cluster_consensus import Calls
from flyq.health import codes
from flyq.host.clock import Clock
from flyq.host.concurrency.tasks import start_loop
from flyq.host.filesystem import Buffer, FileSystem, write_durably
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.machine import Outcome
from flyq.metadata.snapshot.checksum import ImageChecksum
from flyq.model import cbor
from flyq.model.errors import CorruptState, FlyqError, InvalidRequest, UnsupportedVersion
from flyq.replica.peers.calls import Method

_log = logging.getLogger("flyq.broker")

VERSION = 1
DIFFERS_FILE = "metadata-differs"
"""A file in the data directory. It holds the reason why the broker stopped, and prevents the next start."""

CHECKPOINT_ENTRIES = 256
"""Busy brokers are rarely at the same Raft index, so every broker keeps checkpoints: its metadata images at the indexes
that are multiples of this number."""
_MAX_CHECKPOINTS = 8
_INITIAL_INTERVAL_SECONDS, _INTERVAL_SECONDS, _CALL_TIMEOUT_SECONDS = 0.5, 5.0, 2.0
_SLICE_SECONDS = 0.002
"""How long a checksum computation runs before it pauses for as long. A write needs many loop iterations."""
_MAX_CPU_FRACTION = 0.01
"""Checks become less frequent if computing checksums takes more than this fraction of the time."""


def check_metadata_not_marked_differing(fs: FileSystem, data_dir: str) -> None:
    """Raise `CorruptState` if an earlier run found that its metadata differs from the voters'. Blocks."""
    if fs.exists(path := f"{data_dir}/{DIFFERS_FILE}"):
        raise CorruptState(f"{path} exists: {fs.read_bytes(path).decode(errors='replace').strip()}")


def mark_metadata_differs(fs: FileSystem, data_dir: str, reason: str) -> None:
    """Write `reason` to `DIFFERS_FILE`, which prevents the next start. Blocks."""
    try:
        write_durably(fs, f"{data_dir}/{DIFFERS_FILE}", f"{reason}\n".encode())
    except OSError as error:
        _log.error("could not write %s in %s: %s", DIFFERS_FILE, data_dir, error)


class RecentImages:
    """The metadata images at recent Raft indexes. Subscribe `on_applied` and `on_restored` before Raft starts.

    `current` returns the index of the last applied entry (even if that entry is a no-op) and the current image.
    """

    def __init__(self, current: Callable[[], tuple[int, MetadataImage]]) -> None:
        self.current = current
        self.checkpoints: deque[tuple[int, MetadataImage]] = deque(maxlen=_MAX_CHECKPOINTS)
        self._last_command = 0

    def on_applied(self, index: int, outcome: Outcome) -> None:
        """If the latest checkpoint index was passed since the previous command, keep the image at that index."""
        checkpoint = (index - 1) // CHECKPOINT_ENTRIES * CHECKPOINT_ENTRIES
        if checkpoint and checkpoint >= self._last_command:
            self.checkpoints.append((checkpoint, outcome.before))
        self._last_command = index

    def on_restored(self, index: int) -> None:
        """Record that a snapshot was installed. The images between the last command and `index` are unknown."""
        self._last_command = index

    def at(self, index: int) -> MetadataImage | None:
        """The image after entry `index`, if it is still known."""
        applied, image = self.current()
        return image if self._last_command <= index <= applied else dict(self.checkpoints).get(index)


class MetadataCheck:
    """Compares checksums periodically on the event loop, from `start` to `stop`.

    If this broker must stop, `store_reason` writes the reason to disk, and then `on_failure` stops the broker.
    """

    def __init__(
        self,
        broker_id: int,
        voters: Callable[[], Sequence[int]],
        images: RecentImages,
        calls: Calls,
        clock: Clock,
        store_reason: Callable[[str], None],
        on_failure: Callable[[FlyqError], None],
    ) -> None:
        self._broker_id, self._voters = broker_id, voters
        self._images, self._calls, self._clock = images, calls, clock
        self._store_reason, self._on_failure = store_reason, on_failure
        self._checksum = ImageChecksum()
        self._computing = asyncio.Lock()
        self._differing_brokers: dict[int, int] = {}
        self._busy_seconds = 0.0
        self._task: asyncio.Task[None] | None = None

    def differing_brokers(self) -> dict[int, int]:
        """Return the brokers whose metadata differed at the last comparison, each with the Raft index compared."""
        removed = self._images.current()[1].roster.removed if self._differing_brokers else ()
        return {peer: index for peer, index in sorted(self._differing_brokers.items()) if peer not in removed}

    def start(self) -> None:
        """Begin to compare periodically."""
        self._task = start_loop("flyq-metadata-check", self._run)

    async def stop(self) -> None:
        """Stop comparing. Calling this again has no effect."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    async def _run(self) -> None:
        # The first checks are more frequent, because differences most often appear at startup.
        interval = _INITIAL_INTERVAL_SECONDS
        while True:
            busy, self._busy_seconds = self._busy_seconds, 0.0
            await asyncio.sleep(max(interval, busy / _MAX_CPU_FRACTION))
            interval = min(2 * interval, _INTERVAL_SECONDS)
            if (reason := await self.compare()) is not None:
                # The write has a timeout, so that a hung disk cannot prevent the broker from stopping.
                await asyncio.wait(
                    [asyncio.create_task(asyncio.to_thread(self._store_reason, reason))], timeout=_CALL_TIMEOUT_SECONDS
                )
                self._on_failure(CorruptState(reason))
                return

    async def compare(self) -> str | None:
        """Compare once, and return the reason if this broker must stop."""
        voters = self._voters()
        # A former voter that differed is still compared, so that its report ends once it is repaired.
        peers = sorted({*voters, *self.differing_brokers()} - {self._broker_id})
        if not peers:
            return None
        for use_checkpoint in (False, True):
            if use_checkpoint and not self._images.checkpoints:
                break
            index, image = self._images.checkpoints[-1] if use_checkpoint else self._images.current()
            own_checksum = await self._compute_checksum(image)
            results = await asyncio.gather(
                *(self._compare_with_peer(peer, index, own_checksum) for peer in peers),
                return_exceptions=True,
            )
            checksums = {
                peer: reported
                for peer, reported in zip(peers, results, strict=True)
                if isinstance(reported, int) and peer in voters
            }
            for checksum, count in Counter(checksums.values()).items():
                if checksum != own_checksum and 2 * count > len(voters):
                    majority = ", ".join(str(peer) for peer, reported in checksums.items() if reported == checksum)
                    return (
                        f"this broker's metadata at index {index} differs from that of voters {majority}, probably "
                        "because a data directory was restored or copied. Keep this directory: it may hold "
                        f"acknowledged data that the others lack. See {codes.runbook(codes.METADATA_DIFFERS)}"
                    )
            # Retry at a checkpoint only if a voter responded that it has no image at this index (None). A retry cannot
            # help with voters that are down or run an old release.
            if None not in results:
                break
        return None

    async def _compare_with_peer(self, peer: int, index: int, own_checksum: int) -> int | None:
        body = cbor.encode([VERSION, index, own_checksum])
        response, _ = await self._calls.call(peer, Method.COMPARE_METADATA, body, timeout=_CALL_TIMEOUT_SECONDS)
        (checksum,) = _decode(response, tuple[int | None])
        if checksum is None:
            return None
        self._record_comparison(peer, index, equal=checksum == own_checksum)
        return int(checksum)

    async def respond(self, peer: int, body: bytes, payload: memoryview) -> tuple[bytes, Sequence[Buffer]]:
        """Handle COMPARE_METADATA. Raises `InvalidRequest`, `MalformedCbor` or `UnsupportedVersion`."""
        version, index, checksum = _decode(body, tuple[int, int, int])
        if version != VERSION:
            raise UnsupportedVersion(f"this broker does not support version {version} of the metadata checksum")
        image, own_checksum = self._images.at(index), None
        if image is not None:
            own_checksum = await self._compute_checksum(image)
            self._record_comparison(peer, index, equal=checksum == own_checksum)
        return cbor.encode([own_checksum]), ()

    def _record_comparison(self, peer: int, index: int, *, equal: bool) -> None:
        differing_index = self._differing_brokers.get(peer)
        if not equal:
            self._differing_brokers[peer] = max(index, differing_index or 0)
            if differing_index is None:
                fields = {"event": "metadata_differs"}
                _log.error("broker %d has different metadata at index %d", peer, index, extra={"fields": fields})
        elif differing_index is not None and index >= differing_index:
            del self._differing_brokers[peer]

    async def _compute_checksum(self, image: MetadataImage) -> int:
        async with self._computing:  # concurrent computations would each hash the same changes
            return await self._compute_in_slices(image)

    async def _compute_in_slices(self, image: MetadataImage) -> int:
        steps, started_at = self._checksum.compute(image), self._clock.monotonic()
        while True:
            try:
                next(steps)
            except StopIteration as done:
                return int(done.value)
            if (spent := self._clock.monotonic() - started_at) >= _SLICE_SECONDS:
                # The time is capped so that a pause of the whole process does not postpone the next check for long.
                self._busy_seconds += min(spent, _INTERVAL_SECONDS / 10)
                await asyncio.sleep(_SLICE_SECONDS)
                started_at = self._clock.monotonic()


def _decode(body: bytes, shape: Any) -> Any:
    try:
        return msgspec.convert(cbor.decode(body), shape)
    except msgspec.ValidationError as error:
        raise InvalidRequest(f"invalid metadata comparison: {error}") from None
