"""Speeds up `async for` over a consumer. Python cannot express this, so only the accelerator has it."""

from __future__ import annotations

from collections.abc import AsyncIterator

from flyq.client.consumer.cursor import Cursor
from flyq.client.records import ConsumerRecord
from flyq.host import accelerator

if accelerator.ENABLED:
    from flyq.client.consumer import _shortcut  # type: ignore[attr-defined]


def with_shortcut(generator: AsyncIterator[ConsumerRecord], current: list[Cursor]) -> AsyncIterator[ConsumerRecord]:
    """Return an iterator that behaves like `generator`.

    `current` must hold a cursor only while resuming the generator would just yield that cursor's next record.
    The iterator may then take the record itself.
    """
    return _shortcut.Shortcut(generator, current) if accelerator.ENABLED else generator
