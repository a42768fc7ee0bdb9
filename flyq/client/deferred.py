"""A key or value that was sent before its schema's id was known. Its record waits with those that lack metadata."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from flyq.model.errors import InvalidRecord


class Deferred:
    """`size` estimates the bytes. `complete` may be called once the serializer has prepared the topic."""

    __slots__ = ("_finish", "size")

    def __init__(self, size: int, finish: Callable[[], Any]) -> None:
        self.size, self._finish = size, finish

    def complete(self) -> bytes:
        try:
            data: bytes = self._finish()
        except Exception as error:
            raise InvalidRecord(f"the record does not match its subject's schema: {str(error)[:500]}") from error
        return data
