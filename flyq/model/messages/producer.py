"""Messages that assign an idempotent producer its id and epoch (P1)."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from flyq.model.messages.core import Message

NO_ID = -1


class InitProducerIdRequest(Message):
    """Both -1: a new producer. Else the next epoch of the producer that is at `producer_epoch` (P5)."""

    producer_id: Annotated[int, Meta(ge=-1, le=2**62)] = NO_ID
    producer_epoch: Annotated[int, Meta(ge=-1, le=32_767)] = NO_ID


class InitProducerIdResponse(Message):
    """What to stamp into batches from now on; sequences start at 0. Past the last epoch it is another id."""

    producer_id: int
    producer_epoch: int
