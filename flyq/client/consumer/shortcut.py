"""Speeds up `async for` over a consumer. Python cannot express this, so only the accelerator has it."""

from __future__ import annotations

from collections.abc import AsyncIterator
from importlib import import_module

from flyq.client.consumer.cursor import Cursor
from flyq.client.records import ConsumerRecord
from flyq.host import accelerator

_COMPILED = import_module("flyq.client.consumer._shortcut") if accelerator.ENABLED else None


def with_shortcut(generator: AsyncIterator[ConsumerRecord], current: list[Cursor]) -> AsyncIterator[ConsumerRecord]:
    """Return an iterator that behaves like `generator`.

    `current` must hold a cursor only while resuming the generator would just yield that cursor's next record.
    The iterator may then take the record itself.
    """
    return generator if _COMPILED is None else _COMPILED.Shortcut(generator, current)
