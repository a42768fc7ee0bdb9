"""Write `audit/<first line number>.jsonl` files on a background thread. Dropped events are counted and logged.

Each line holds the hash of the previous line (`Chain`), so that tampering can be detected.
The newest `FILES` files of `FILE_BYTES` each are retained, and at most `MAX_QUEUED` events are queued.
"""

from __future__ import annotations

import logging
import re
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Executor, ThreadPoolExecutor

from flyq.host.filesystem import File, FileSystem
from flyq.model.limits import MIB
from flyq.security.audit.log import LOST, STARTED, STOPPED, Chain, Event, EventDeduplicator, verify

_log = logging.getLogger("flyq.audit")

DIRECTORY = "audit"
FILE_BYTES = 8 * MIB
FILES = 16
"""Enough for about 500,000 events."""
MAX_QUEUED = 10_000
_MAX_EVENTS_PER_WRITE = 500
"""The most events per write, which limits how far a file can exceed `FILE_BYTES`."""
_MAX_READ_BYTES = 4 * FILE_BYTES
_NAME = re.compile(r"\d{20}\.jsonl\Z")


def files_of(fs: FileSystem, data_dir: str) -> list[str]:
    """Return the paths of the audit files, oldest first. Raises `OSError`."""
    directory = f"{data_dir}/{DIRECTORY}"
    return [f"{directory}/{name}" for name in sorted(fs.list_dir(directory)) if _NAME.match(name)]


def contents(fs: FileSystem, data_dir: str) -> Iterator[tuple[str, bytes]]:
    """Yield the path and content of each audit file, oldest first. Raises `OSError`."""
    for path in files_of(fs, data_dir):
        yield path, fs.read_bytes(path, limit=_MAX_READ_BYTES)


class AuditLog:
    """A broker's audit log. `note` is called on the event loop and never blocks.

    `lost` is called with the number of events that were dropped. `executor`, for tests, must have a single thread.
    """

    def __init__(
        self,
        fs: FileSystem,
        data_dir: str,
        wall_ms: Callable[[], int],
        lost: Callable[[int], None] = lambda count: None,
        executor: Executor | None = None,
    ) -> None:
        self._fs = fs
        self._data_dir = data_dir
        self._wall_ms = wall_ms
        self._on_lost = lost
        self._thread = executor or ThreadPoolExecutor(1, thread_name_prefix="flyq-audit")
        self._queue: deque[tuple[int, Event]] = deque()
        self._overflowed = 0  # events dropped because the queue was full; updated on the event loop
        self._unwritten = 0  # events dropped because a write failed; updated in the writer thread
        self._reported_lost = 0  # dropped events already reported by a LOST line; updated in the writer thread
        self._repeats = EventDeduplicator()
        self._chain: Chain | None = None
        self._file: File | None = None
        self._size = 0
        self._failing = False

    def start(self, about: str) -> None:
        """Log the start of the broker. `about` is the text that identifies the broker in that line."""
        self.note(Event(STARTED, about=about))

    def note(self, event: Event) -> None:
        """Queue an event for writing, unless it repeats a recent login or denial; such repeats are only counted."""
        now = self._wall_ms()
        for entry in self._repeats.take(event, now):
            self._put(now, entry)

    def _put(self, now: int, event: Event) -> None:
        if len(self._queue) >= MAX_QUEUED:
            self._overflowed += 1
            self._on_lost(1)
            return
        self._queue.append((now, event))
        if len(self._queue) == 1:
            self._thread.submit(self._write)

    def stop(self) -> None:
        """Write the remaining events and stop the thread. Blocks. `note` must not be called afterwards."""
        for event in (*self._repeats.due(), Event(STOPPED)):
            self._put(self._wall_ms(), event)
        self._thread.submit(self._write, last=True)
        self._thread.shutdown(wait=True)

    # -- in the thread ------------------------------------------------------------------------------------

    def _write(self, last: bool = False) -> None:
        while self._queue:  # drain it: `_put` schedules a write only when the queue was empty
            self._write_batch([self._queue.popleft() for _ in range(min(len(self._queue), _MAX_EVENTS_PER_WRITE))])
        if last:
            self._close_file()

    def _write_batch(self, batch: list[tuple[int, Event]]) -> None:
        try:
            self._append(batch)
        except Exception as error:  # probably a full or failed disk, which must not stop the broker
            self._unwritten += len(batch)
            self._on_lost(len(batch))
            self._chain = None  # the next write reloads the chain from disk
            self._close_file()
            if not self._failing:
                _log.error("the audit log cannot be written: %s", error)
            self._failing = True
        else:
            self._failing = False

    def _append(self, batch: list[tuple[int, Event]]) -> None:
        chain = self._chain or self._open()
        events = batch
        missing = self._overflowed + self._unwritten - self._reported_lost
        if missing:
            events = [(self._wall_ms(), Event(LOST, about=f"{missing} events could not be written")), *batch]
        before = chain.n, chain.prev  # the number of the next line, and the hash of the previous one
        data = b"".join(chain.line(event, at_ms) for at_ms, event in events)
        if self._file is None or self._size + len(data) > FILE_BYTES:
            self._rotate(before[0])
        assert self._file is not None
        if self._file.append([data]) != len(data):
            raise OSError("short write")
        self._file.sync()
        self._size += len(data)
        self._reported_lost += missing

    def _open(self) -> Chain:
        """Resume the hash chain after the last complete line, truncating any partial line left by a crash."""
        self._fs.make_dirs(f"{self._data_dir}/{DIRECTORY}")
        paths = files_of(self._fs, self._data_dir)
        self._chain = Chain()
        while paths:
            path = paths.pop()
            content = self._fs.read_bytes(path, limit=_MAX_READ_BYTES)
            complete = content[: content.rfind(b"\n") + 1]
            self._file = self._fs.open_append(path)
            if len(complete) < len(content):
                self._file.truncate(len(complete))
            self._size = len(complete)
            result = verify([(path, complete)])
            # `result.last` is the number of the file's last line, and `result.head` is that line's hash.
            if result.last:
                self._chain = Chain(result.last + 1, result.head)
                break
            self._close_file()
            self._fs.unlink(path)  # the file has no complete line
        return self._chain

    def _rotate(self, first: int) -> None:
        self._close_file()
        directory = f"{self._data_dir}/{DIRECTORY}"
        self._file = self._fs.open_append(f"{directory}/{first:020}.jsonl", exclusive=True)
        self._size = 0
        self._fs.sync_dir(directory)
        for path in files_of(self._fs, self._data_dir)[:-FILES]:
            self._fs.unlink(path)

    def _close_file(self) -> None:
        if self._file is not None:
            file, self._file = self._file, None
            file.close()
