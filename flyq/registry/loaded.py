"""The schemas that `worker` has loaded, and the conversion of keys and values with them."""

from __future__ import annotations

import random
from collections.abc import Sequence

import msgspec

from flyq.host.clock import stopwatch
from flyq.model.errors import FlyqError, InvalidSchema, SchemaMismatch, UsageError
from flyq.model.limits import KIB, MIB
from flyq.registry.jobs import MAX_RESULT_BYTES, RESPONSE_BYTES, Action, Item
from flyq.schema.definition import Definition
from flyq.schema.formats.base import missing_extra
from flyq.schema.payloads.base import Payloads
from flyq.schema.payloads.loading import load

_MAX_TEXT_BYTES = 8 * MIB
_BYTES_PER_SCHEMA = KIB
_RESPONSE_SECONDS = 0.1
"""After this time, no further item is started. Each thus has almost the whole time limit, and other requests a turn."""

_Failure = tuple[int, str]


class LoadedSchemas:
    """Keeps the errors of schemas too, so that a bad one is not parsed again for each record."""

    def __init__(self) -> None:
        self._schemas: dict[bytes, Payloads | _Failure] = {}
        self._sizes: dict[bytes, int] = {}
        self._total_size = 0

    def load(self, token: bytes, definition: Definition) -> None:
        """Parse a schema, and make room for it."""
        if token in self._schemas:
            return
        size = _BYTES_PER_SCHEMA + len(definition.text) + sum(len(text) for _, text in definition.imports)
        while self._schemas and self._total_size + size > _MAX_TEXT_BYTES:
            # Dropping the oldest would miss every time for records that use slightly too many schemas in turn.
            dropped = random.choice(list(self._schemas))
            del self._schemas[dropped]
            self._total_size -= self._sizes.pop(dropped)
        self._schemas[token], self._sizes[token] = _load(definition), size
        self._total_size += size

    def convert(self, items: Sequence[Item]) -> list[bytes | _Failure]:
        """Return the results of the first items. They end before one whose schema is not loaded."""
        results: list[bytes | _Failure] = []
        size, deadline = 0, stopwatch() + _RESPONSE_SECONDS
        for item in items:
            if (payloads := self._schemas.get(item.token)) is None:
                break
            results.append(payloads if isinstance(payloads, tuple) else _convert(payloads, item))
            size += len(results[-1])
            if size >= RESPONSE_BYTES or stopwatch() >= deadline:
                break
        return results


def _load(definition: Definition) -> Payloads | _Failure:
    try:
        return load(definition)
    except FlyqError as error:
        return error.code, error.message
    except ImportError as error:
        return UsageError.code, missing_extra(error).message
    except MemoryError:
        raise  # the parent tries again in a new process
    except Exception as error:  # one schema must not stop the indexing of a partition
        return InvalidSchema.code, f"the schema cannot be used: {type(error).__name__}: {error!s:.200}"


def _convert(payloads: Payloads, item: Item) -> bytes | _Failure:
    try:
        if item.message:
            payloads = payloads.of_message(item.message)  # type: ignore[attr-defined]
        if item.action is Action.SHOW:
            result = payloads.to_json_text(item.data)
        elif item.action is Action.SEARCH:
            result = msgspec.json.encode(payloads.to_json(item.data))
        else:
            result = payloads.from_json_text(item.data)
    except FlyqError as error:
        return error.code, error.message
    except MemoryError:
        return SchemaMismatch.code, "converting the data ran out of memory"
    if len(result) > MAX_RESULT_BYTES:
        return SchemaMismatch.code, f"the converted data has {len(result)} bytes; the limit is {MAX_RESULT_BYTES}"
    return result
