"""What the three formats have in common."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Any

from flyq.model.errors import SchemaMismatch
from flyq.model.limits import MIB
from flyq.schema import json_text
from flyq.schema.framing import prefix_size
from flyq.schema.values import MAX_CAUSE_LENGTH, Form

MAX_TEXT_SIZE = 16 * MIB
_TEXT_PER_BYTE = 16
"""What each byte of a payload adds to that limit."""
_UNREADABLE = "the bytes do not match their schema"
_UNWRITABLE = "the data does not match the schema"


class Payloads(ABC):
    """Converts the payloads of one schema. Any thread may use it.

    `decode` and `encode` use Python's objects, and raise the library's exceptions. The other methods raise
    `SchemaMismatch`, and need time and memory in proportion to their input.
    """

    type_names: tuple[str, ...] = ()
    """The name and aliases of the type that all payloads have, if the loader knows one."""

    @abstractmethod
    def decode(self, payload: bytes) -> Any: ...

    @abstractmethod
    def encode(self, value: Any) -> bytes: ...

    @abstractmethod
    def _to_json(self, payload: bytes, form: Form) -> Any: ...

    @abstractmethod
    def _from_json(self, document: Any) -> bytes: ...

    def to_json_text(self, data: bytes) -> bytes:
        """Return a framed key or value as one line of JSON, from which `from_json_text` writes the same value."""
        try:
            return self._to_json_text(data[prefix_size(data) :])
        except Exception as error:
            raise _mismatch(_UNREADABLE, error) from None

    def from_json_text(self, text: bytes) -> bytes:
        """Return the payload, without a prefix. Only a field whose type is a float rounds its number."""
        try:
            document = self._parse_json(text)
        except Exception as error:
            raise _mismatch("it is not JSON", error) from None
        try:
            return self._from_json_text(text, document)
        except Exception as error:
            raise _mismatch(_UNWRITABLE, error) from None

    def from_json(self, document: Any) -> bytes:
        """Like `from_json_text`, for JSON that `json_text.decode_exactly` has parsed."""
        try:
            return self._from_json(document)
        except Exception as error:
            raise _mismatch(_UNWRITABLE, error) from None

    def to_json(self, data: bytes) -> Any:
        """Return a framed key or value for searching: as dicts, lists, text, finite numbers and None.

        It lacks the names of branches and messages, and may round numbers, so use `to_json_text` to show it.
        """
        try:
            return self._to_json(data[prefix_size(data) :], Form.SEARCH)
        except Exception as error:
            raise _mismatch(_UNREADABLE, error) from None

    def _to_json_text(self, payload: bytes) -> bytes:
        return json_text.encode(self._to_json(payload, Form.JSON))

    def _parse_json(self, text: bytes) -> Any:
        return json_text.decode_exactly(text)

    def _from_json_text(self, text: bytes, document: Any) -> bytes:
        return self._from_json(document)


def check_text_size(document: Any, payload: bytes) -> None:
    """One byte can stand for a name of any length. This visits each value, so call it only if names may be many."""
    limit = MAX_TEXT_SIZE + _TEXT_PER_BYTE * len(payload)
    if json_text.text_size(document) > limit:
        raise ValueError(f"with the schema's names, {len(payload)} bytes would be more than {limit} bytes of JSON")


def _mismatch(problem: str, error: Exception) -> SchemaMismatch:
    cause = " ".join(str(error)[:MAX_CAUSE_LENGTH].split()) or type(error).__name__
    return SchemaMismatch(f"{problem}: {cause}")
