"""Messages that verify and give up the remote store of tiered topics."""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta

from flyq.model.messages.core import Message, Millis, PartitionRef

MISSING: Final = "missing"
DAMAGED: Final = "damaged"
BEYOND_END: Final = "beyond-end"
MAX_FAULTS: Final = 100
"""The most faults of one kind in a partition. The last then covers all remaining objects."""

# -- verify_remote_log (95) -------------------------------------------------------------------------------


class VerifyRemoteLogRequest(PartitionRef):
    """Compares the store's listing with the metadata or, with an `offset`, reads objects from there for a while."""

    offset: Annotated[int, Meta(ge=-1, le=2**63 - 1)] = -1


class RemoteFault(Message):
    """The offsets [from_offset, to_offset) are in `objects` objects, of which the first has the URL `first_object`.

    `kind` is `missing`, `damaged` or `beyond-end`. Only the last leaves every record of the log readable.
    """

    kind: str
    from_offset: int
    to_offset: int
    objects: int
    first_object: str


class VerifyRemoteLogResponse(Message):
    """All known faults. This request has checked `objects` of `size` bytes, and `next_offset` is -1 after the last."""

    faults: list[RemoteFault]
    objects: int = 0
    size: int = 0
    next_offset: int = -1
    end_offset: int = 0


# -- give_up_remote_store (96) ----------------------------------------------------------------------------


class GiveUpRemoteStoreRequest(Message):
    """Stops waiting to remove the objects of topics that are deleted or no longer tiered."""

    timeout_ms: Millis = 30_000
    validate_only: bool = False


class GiveUpRemoteStoreResponse(Message):
    """The number of former partitions whose objects stay in the store."""

    partition_count: int = 0
