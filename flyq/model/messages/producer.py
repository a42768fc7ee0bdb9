"""Messages that assign an idempotent producer its id and epoch (P1)."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from flyq.model.messages.core import Message

NO_ID = -1


class InitProducerIdRequest(Message):
    """Requests a new producer id if both fields are -1, or else the next epoch of an existing producer (P5)."""

    producer_id: Annotated[int, Meta(ge=-1, le=2**62)] = NO_ID
    producer_epoch: Annotated[int, Meta(ge=-1, le=32_767)] = NO_ID


class InitProducerIdResponse(Message):
    """The producer id and epoch for all further batches, whose sequence numbers restart at 0.

    An existing producer gets a new id if its epoch cannot be incremented any further.
    """

    producer_id: int
    producer_epoch: int
