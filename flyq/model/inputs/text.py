"""Encodings of text files that users write: UTF-8, or the Unicode encoding that a byte order mark names."""

from __future__ import annotations

import codecs

from flyq.model.errors import UsageError

# UTF-32 comes first because its little-endian mark starts with that of UTF-16.
_ENCODINGS = {
    codecs.BOM_UTF32_LE: "UTF-32LE",
    codecs.BOM_UTF32_BE: "UTF-32BE",
    codecs.BOM_UTF16_LE: "UTF-16LE",
    codecs.BOM_UTF16_BE: "UTF-16BE",
    codecs.BOM_UTF8: "UTF-8",
}
BYTE_ORDER_MARKS = tuple(_ENCODINGS)


class Utf8Transcoder:
    """Converts a stream to UTF-8 without a byte order mark. A stream without a mark passes through unchanged."""

    def __init__(self, source: str) -> None:
        self._source = source
        self._head: bytes | None = b""
        self._decoder: codecs.IncrementalDecoder | None = None

    def feed(self, data: bytes, *, final: bool = False) -> bytes:
        """Convert the next chunk. Raises `UsageError` if it is not in the encoding that the mark names."""
        if self._head is not None:
            data = self._head = self._head + data
            if not final and any(mark.startswith(data) for mark in _ENCODINGS):
                return b""
            self._head = None
            mark = next(filter(data.startswith, _ENCODINGS), b"")
            data = data.removeprefix(mark)
            if mark and mark != codecs.BOM_UTF8:
                self._decoder = codecs.getincrementaldecoder(_ENCODINGS[mark])()
        if self._decoder is None:
            return data
        try:
            return self._decoder.decode(data, final).encode()
        except UnicodeDecodeError as error:
            raise UsageError(f"{self._source} is not valid {error.encoding.upper()}: {error.reason}") from None


def decode_text(data: bytes, source: str) -> str:
    """Decode a whole text file.

    Args:
        data: The content of the file.
        source: What to call the file in error messages, which never quote its content.

    Returns:
        The text without a byte order mark. Line endings are unchanged.

    Raises:
        UsageError: The file is in another encoding. Legacy code pages cannot be told apart, so none is guessed.
    """
    data = Utf8Transcoder(source).feed(data, final=True)
    if b"\0" in data[:2]:
        raise UsageError(f"{source} is binary, or UTF-16 without a byte order mark; save it as UTF-8")
    try:
        return data.decode()
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise UsageError(f"line {line} of {source} is not valid UTF-8; save it as UTF-8") from None


def encode_like(original: bytes, text: str) -> bytes:
    """Encode a file's new `text` with the encoding and byte order mark of its `original` content."""
    mark = next(filter(original.startswith, _ENCODINGS), b"")
    return mark + text.encode(_ENCODINGS.get(mark, "UTF-8"))
