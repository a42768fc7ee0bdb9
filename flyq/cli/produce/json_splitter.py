"""Split the input of `flyq produce -f json` into records, without reading all of it first."""

from __future__ import annotations

import re
from collections.abc import Iterator

from flyq.cli.produce.record_lines import MAX_LINE, LineSplitter
from flyq.model.errors import UsageError

# Input that is still too short to show whether records are single lines or span several.
_LAYOUT_UNDECIDED = re.compile(rb"(\{[ \t\r]*)?")
_MULTI_LINE = re.compile(rb"\[|\{[ \t\r]*\n")
_SEPARATORS = re.compile(rb"(?>[\s,]|\xef\xbb\xbf)*+")
_TOKEN = re.compile(rb'"(?>[^"\\]++|\\.)*+"|["{}]', re.DOTALL)
_STRING_CONTENT = re.compile(rb'(?>[^"\\]++|\\.)*+', re.DOTALL)


class JsonSplitter(LineSplitter):
    """Yields one record per line, or one per JSON object if the input starts with `[` or with `{` alone on a line.

    The inherited `count` attribute is the number of the line on which the latest record starts.
    """

    def __init__(self, limit: int = MAX_LINE) -> None:
        super().__init__(limit)
        self._by_line: bool | None = None
        self._first_byte = b""  # apart from whitespace
        self._buffer = bytearray()
        self._scanned = 0
        self._depth = 0
        self._in_array = self._in_string = False
        self._line = 1

    def feed(self, data: bytes) -> Iterator[bytes]:
        """Yield the records that `data` completes. Raises `UsageError`."""
        if self._by_line is None:
            start = (self._first_byte + data).lstrip()
            self._first_byte = start[:1]
            self._buffer += data
            if _LAYOUT_UNDECIDED.fullmatch(start) and len(self._buffer) <= self._limit:
                return
            self._by_line = not _MULTI_LINE.match(start)
            data, self._buffer = bytes(self._buffer), bytearray()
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
        """Advance `_scanned`, so that no later chunk repeats the work. Return whether the record is complete."""
        while not self._in_string or self._scan_string():
            if (token := _TOKEN.search(self._buffer, self._scanned)) is None:
                self._scanned = len(self._buffer)
                break
            text, self._scanned = token[0], token.end()
            self._in_string = text == b'"'  # a complete string is one token
            self._depth += (text == b"{") - (text == b"}")
            if not self._depth:
                return True
        return False

    def _scan_string(self) -> bool:
        """Return whether the open string has ended. A final backslash is left for the next chunk."""
        content = _STRING_CONTENT.match(self._buffer, self._scanned)
        assert content is not None
        has_ended = self._buffer.startswith(b'"', content.end())
        self._scanned, self._in_string = content.end() + has_ended, not has_ended
        return has_ended

    def _consume(self, size: int) -> bytes:
        data = bytes(self._buffer[:size])
        del self._buffer[:size]
        self._scanned = 0
        self._line += data.count(b"\n")
        return data
