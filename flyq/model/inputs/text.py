"""Encodings of text files that users write: UTF-8, or UTF-16 with a byte order mark."""

from __future__ import annotations

import codecs

import webencodings

from flyq.model.errors import UsageError

_UNMARKED = webencodings.Encoding("unmarked", codecs.lookup("latin-1"))
"""Stands for input without a byte order mark. Latin-1 accepts and preserves all bytes."""


def has_byte_order_mark(data: bytes | bytearray) -> bool:
    return _encoding_of(data) is not _UNMARKED


def _encoding_of(data: bytes | bytearray) -> webencodings.Encoding:
    return webencodings.decode(data[:3], _UNMARKED)[1]


class Utf8Transcoder:
    """Converts a stream to UTF-8 without a byte order mark. A stream without a mark passes through unchanged.

    `binary_advice` is added to the error for binary input.
    """

    def __init__(self, source: str, binary_advice: str = "") -> None:
        self._source = source
        self._binary_advice = binary_advice
        self._decoder = webencodings.IncrementalDecoder(_UNMARKED, "strict")
        self._has_started = False

    def feed(self, data: bytes, *, final: bool = False) -> bytes:
        """Convert the next chunk. Raises `UsageError` if it is not in the encoding that the mark names."""
        if self._decoder.encoding is _UNMARKED:
            return data
        # The decoder would keep a first line of one character until more input arrives.
        final |= self._decoder.encoding is None and data != b"" and data.isascii()
        try:
            text: str = self._decoder.decode(data, final)
        except UnicodeDecodeError as error:
            raise UsageError(f"{self._source} is not valid {error.encoding.upper()}: {error.reason}") from None
        if text and not self._has_started:
            self._has_started = True
            _check_start(text[0], self._source, self._binary_advice)
        return text.encode("latin-1" if self._decoder.encoding is _UNMARKED else "utf-8")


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
    try:
        text: str = webencodings.decode(data, webencodings.UTF8, "strict")[0]
    except UnicodeDecodeError as error:
        valid = error.object[: error.start].decode(error.encoding)
        _check_start(valid[:2], source)
        line = valid.count("\n") + 1
        problem = f"is not valid {error.encoding.upper()}"
        raise UsageError(f"line {line} of {source} {problem}; save it as UTF-8") from None
    _check_start(text[:2], source)
    return text


def _check_start(start: str, source: str, advice: str = "") -> None:
    if "\0" in start:
        problem = f"{source} is binary, UTF-32, or UTF-16 without a byte order mark; save it as UTF-8"
        raise UsageError(f"{problem}. {advice}" if advice else problem)


def encode_like(original: bytes, text: str) -> bytes:
    """Encode a file's new `text` with the encoding and byte order mark of its `original` content."""
    encoding = _encoding_of(original)
    return text.encode() if encoding is _UNMARKED else f"\ufeff{text}".encode(encoding.name)
