"""Bind producer ids to principals.

A batch sent under another user's id would make that user's next batch look like a duplicate: acknowledged, but not
stored. With authentication enabled, an id therefore combines a unique number (P1) with a tag derived from the number,
the owner and the cluster secret. Any leader can verify the tag without storing who owns each id.

Without authentication, a tag only separates an id from those that Kafka producers bring from another cluster (M20).
"""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import blake2b

from flyq.metadata.image.image import MetadataImage
from flyq.model.errors import FencedProducer, InvalidRequest
from flyq.model.limits import PRODUCER_NUMBER_BITS
from flyq.model.listeners import KAFKA
from flyq.model.settings.topic_config import RESTORED_FROM
from flyq.records.header import BatchHeader

_MAX_NUMBERS = 2**PRODUCER_NUMBER_BITS
_TAG_BYTES = 3
_OWNER_BYTES = 12
_EXACT_JSON_BITS = 53
"""JavaScript and jq round larger numbers."""


def ids_have_owners(image: MetadataImage) -> bool:
    """Whether producer ids are bound to principals."""
    return image.security.enabled


def producer_id_for(number: int, principal: str, image: MetadataImage) -> int:
    """Return the producer id for `number` and `principal`. Raises `InvalidRequest` if the ids are exhausted."""
    if not ids_have_owners(image):
        return number
    if number >= _MAX_NUMBERS:
        raise InvalidRequest("producer ids are exhausted")
    text = b"producer %d %s" % (number, principal.encode())
    tag = blake2b(text, key=image.security.secret, digest_size=_TAG_BYTES).digest()
    return int.from_bytes(tag, "big") << PRODUCER_NUMBER_BITS | number


def broker_tag(broker_id: int, image: MetadataImage) -> int:
    """Return the high bits of a broker's ids that have no owner. They change with each registration.

    The cluster id alone would not do, because a rebuilt cluster can have that of its source.
    """
    if any(RESTORED_FROM in topic.configs for topic in image.topics_by_id.values()):
        bits = 8 * _TAG_BYTES
    else:
        bits = _EXACT_JSON_BITS - PRODUCER_NUMBER_BITS
    broker = image.brokers.get(broker_id)
    text = image.cluster_id.encode() + (broker.nonce if broker else b"")
    tag = int.from_bytes(blake2b(text, digest_size=_TAG_BYTES).digest(), "big") % (1 << bits)
    return (tag or 1) << PRODUCER_NUMBER_BITS


def serves_kafka(image: MetadataImage) -> bool:
    return any(name.startswith(KAFKA) for broker in image.brokers.values() for name in broker.endpoints)


def owner_of(principal: str, image: MetadataImage) -> bytes:
    """Return a hash of `principal`, to store as the owner of a transactional id.

    A transactional id gets a new producer id when its owner changes (T2).
    """
    if not ids_have_owners(image):
        return b""
    return blake2b(b"owner " + principal.encode(), key=image.security.secret, digest_size=_OWNER_BYTES).digest()


def owned_producer_number(producer_id: int, principal: str, image: MetadataImage) -> int | None:
    """Return the number in a producer id, or None if the id is not valid for `principal`."""
    number: int = producer_id % _MAX_NUMBERS
    if not ids_have_owners(image) and number < image.producers.next_id:
        return number  # with any `broker_tag`
    return number if producer_id_for(number, principal, image) == producer_id else None


def check_owner(batches: Iterable[tuple[int, BatchHeader]], principal: str, image: MetadataImage) -> None:
    """Raise `FencedProducer` unless `principal` owns every batch's producer id. The client then requests a new id."""
    if not ids_have_owners(image):
        return
    for _, header in batches:
        producer_id = header.producer_id
        if producer_id >= 0 and owned_producer_number(producer_id, principal, image) is None:
            raise FencedProducer(
                f"producer id {producer_id} was not issued to {principal}; request a new one", {"principal": principal}
            )
