"""Convert files to demo records, and check that the records received reproduce those files exactly.

The key is the path, the `line` header is the line number (from 1), and the value is the line with its newline. An
empty file is one record with a null value and line 0.
"""

from __future__ import annotations

import hashlib
import os
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from flyq.records.message import Message

if TYPE_CHECKING:
    from flyq.client.records import ConsumerRecord

_EXCLUDED_DIRECTORIES = {"site-packages", "dist-packages", "__pycache__"}


class SourceFile(NamedTuple):
    """A file of Python's standard library: its path relative to the library's directory, and its bytes."""

    name: bytes
    data: bytes


def source_files(root: str) -> Iterator[SourceFile]:
    """Yield every readable `.py` file below `root`, except installed packages."""
    for directory, directories, names in os.walk(root):
        directories[:] = sorted(set(directories) - _EXCLUDED_DIRECTORIES)
        for name in sorted(names):
            path = Path(directory) / name
            if name.endswith(".py") and path.is_file():
                try:
                    yield SourceFile(os.fsencode(path.relative_to(root)), path.read_bytes())
                except OSError as error:
                    print(f"skipped: {path}: {error.strerror}", file=sys.stderr)


def split_lines(data: bytes) -> list[bytes]:
    """Split at \\n only, keeping the newlines so that the lines concatenate to `data`."""
    lines = data.split(b"\n")
    last = lines.pop()
    return [line + b"\n" for line in lines] + ([last] if last else [])


def messages_of(file: SourceFile) -> list[Message]:
    """The records of a file, in order."""
    lines = split_lines(file.data)
    if not lines:
        return [Message(None, file.name, [("line", b"0")])]
    return [Message(line, file.name, [("line", b"%d" % number)]) for number, line in enumerate(lines, 1)]


class _FileState:
    """Tracks the received lines of one file."""

    __slots__ = ("after_gap", "digest", "has_sequence_error", "next")

    def __init__(self, first: int) -> None:
        self.digest = hashlib.sha256()
        self.next = first
        self.after_gap: set[int] = set()
        """Line numbers received after a gap."""
        self.has_sequence_error = False


class ReceivedFiles:
    """Hashes the received files, and counts duplicate and out-of-order lines."""

    def __init__(self) -> None:
        self.duplicates = 0
        self.out_of_order = 0
        """Records that arrived after a later line of their file."""
        self._files: dict[bytes, _FileState] = {}

    def add(self, record: ConsumerRecord) -> None:
        name = record.key or b""
        state = self._files.get(name)
        if state is None:
            state = self._files[name] = _FileState(0 if record.value is None else 1)
        number = dict(record.headers).get("line") or b""
        if number == b"%d" % state.next and not state.after_gap:
            state.next += 1
        else:
            self._add_out_of_sequence(state, number)
        state.digest.update(record.value or b"")

    def _add_out_of_sequence(self, state: _FileState, number: bytes) -> None:
        """Track a line that has an unexpected number, or that arrives while there is a gap in its file."""
        state.has_sequence_error = True
        if not number.isdigit():
            return
        line = int(number)
        if line < state.next or line in state.after_gap:
            self.duplicates += 1
            return
        if state.after_gap and line < max(state.after_gap):
            self.out_of_order += 1
        state.after_gap.add(line)
        while state.next in state.after_gap:
            state.after_gap.remove(state.next)
            state.next += 1

    def missing(self, files: Sequence[SourceFile]) -> int:
        """Count the records of `files` that were not received."""
        count = 0
        for file in files:
            state, lines = self._files.get(file.name), max(1, len(split_lines(file.data)))
            first = 1 if file.data else 0
            received_lines = 0 if state is None else state.next - first + len(state.after_gap)
            count += max(0, lines - received_lines)
        return count

    def mismatches(self, files: Sequence[SourceFile]) -> list[bytes]:
        """Return the names of files that differ, are missing, or were never sent."""
        different = {
            file.name
            for file in files
            if file.name not in self._files
            or self._files[file.name].digest.digest() != hashlib.sha256(file.data).digest()
        }
        out_of_sequence = {name for name, state in self._files.items() if state.has_sequence_error}
        return sorted(different | out_of_sequence | (set(self._files) - {file.name for file in files}))
