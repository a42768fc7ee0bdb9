"""What the three formats have in common."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Any

from flyq.model.errors import SchemaMismatch
from flyq.schema.framing import prefix_size

_MAX_CAUSE_LENGTH = 300  # a library's error may quote the whole value


class Payloads(ABC):
    """Converts the payloads of one schema. Any thread may use it.

    `decode` and `encode` use the library's own objects and raise its exceptions.
    """

    @abstractmethod
    def decode(self, payload: bytes) -> Any: ...

    @abstractmethod
    def encode(self, value: Any) -> bytes: ...

    @abstractmethod
    def _to_json(self, payload: bytes) -> Any: ...

    @abstractmethod
    def _from_json(self, document: Any) -> bytes: ...

    def to_json(self, data: bytes) -> Any:
        """Return a framed key or value as dicts, lists, text, finite numbers and None. Raises `SchemaMismatch`.

        Time and memory are proportional to the size of `data`.
        """
        try:
            return self._to_json(data[prefix_size(data) :])
        except Exception as error:
            raise SchemaMismatch(f"the bytes do not match their schema: {_cause(error)}") from None

    def from_json(self, document: Any) -> bytes:
        """Return the payload, without a prefix, for what `to_json` returns. Raises `SchemaMismatch`."""
        try:
            return self._from_json(document)
        except Exception as error:
            raise SchemaMismatch(f"the data does not match the schema: {_cause(error)}") from None


def _cause(error: Exception) -> str:
    return " ".join(str(error)[:_MAX_CAUSE_LENGTH].split()) or type(error).__name__
