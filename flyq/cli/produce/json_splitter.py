"""Split the input of `flyq produce -f json` into records, without reading all of it first."""

from __future__ import annotations

import re
from collections.abc import Iterator

from flyq.cli.produce.record_lines import MAX_LINE, LineSplitter
from flyq.model.errors import UsageError

# Input that is still too short to show whether records are single lines or span several.
_LAYOUT_UNDECIDED = re.compile(rb"\s*(\{[ \t\r]*)?")
_MULTI_LINE = re.compile(rb"\s*(\[|\{[ \t\r]*\n)")
_SEPARATORS = re.compile(rb"(?>[\s,]|\xef\xbb\xbf)*+")
_TOKEN = re.compile(rb'"(?>[^"\\]++|\\.)*+"|["{}]', re.DOTALL)


class JsonSplitter(LineSplitter):
    """Yields one record per line, or one per JSON object if the input starts with `[` or with `{` alone on a line.

    The inherited `count` attribute is the number of the line on which the latest record starts.
    """

    def __init__(self, limit: int = MAX_LINE) -> None:
        super().__init__(limit)
        self._by_line: bool | None = None
        self._buffer = bytearray()
        self._scanned = 0
        self._depth = 0
        self._in_array = False
        self._line = 1

    def feed(self, data: bytes) -> Iterator[bytes]:
        """Yield the records that `data` completes. Raises `UsageError`."""
        if self._by_line is None:
            data, self._buffer = bytes(self._buffer) + data, bytearray()
            if _LAYOUT_UNDECIDED.fullmatch(data) and len(data) <= self._limit:
                self._buffer += data
                return
            self._by_line = not _MULTI_LINE.match(data)
        if self._by_line:
            yield from super().feed(data)
            return
        self._buffer += data
        while (self._depth or self._find_object()) and self._scan_object():
            self.count = self._line
            yield self._consume(self._scanned)
        if len(self._buffer) > self._limit:
            raise UsageError(f"line {self._line} starts a record of more than {self._limit} bytes, the maximum size")

    def finish(self) -> Iterator[bytes]:
        """Yield the last line. Raises `UsageError` if the input ends inside an object or array."""
        if self._by_line:
            yield from super().finish()
        elif self._in_array or self._buffer.strip():
            raise UsageError(f"line {self._line} is not a valid JSON record: the input ends inside an object or array")

    def _find_object(self) -> bool:
        """Skip to the start of the next record. Return whether its opening brace is in the buffer."""
        while True:
            separators = _SEPARATORS.match(self._buffer)
            assert separators is not None
            self._consume(separators.end())
            first = bytes(self._buffer[:1])
            if first == b"{":
                return True
            if b"\xef\xbb".startswith(self._buffer):  # empty, or part of a byte order mark
                return False
            if first != (b"]" if self._in_array else b"["):
                raise UsageError(
                    f'line {self._line} is not a valid JSON record: expected an object like {{"value": 1}}'
                )
            self._in_array = not self._in_array
            self._consume(1)

    def _scan_object(self) -> bool:
        """Advance `_scanned`. Return whether it reached the end of the record."""
        while (token := _TOKEN.search(self._buffer, self._scanned)) and token[0] != b'"':
            self._scanned = token.end()
            self._depth += (token[0] == b"{") - (token[0] == b"}")
            if not self._depth:
                return True
        return False

    def _consume(self, size: int) -> bytes:
        data = bytes(self._buffer[:size])
        del self._buffer[:size]
        self._scanned = 0
        self._line += data.count(b"\n")
        return data
