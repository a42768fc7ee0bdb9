"""The owner of a producer id is verified from the id alone, without stored state."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

from flyq.broker.cluster.producer_owners import check_owner, owned_producer_number, producer_id_for
from flyq.broker.services.writes.producer_ids import ProducerIds, init_producer_id
from flyq.metadata.image.image import MetadataImage
from flyq.model.errors import FencedProducer, InvalidRequest
from flyq.model.limits import PRODUCER_NUMBER_BITS
from flyq.model.messages.producer import InitProducerIdRequest
from flyq.model.security import SecurityView
from flyq.protocol import apis
from flyq.protocol.request import Request
from tests.support.metadata.cluster import MetadataCluster

NAMED = SecurityView(enabled=True, secret=b"s" * 32, index=1)
OPEN = MetadataImage("c")
SECURE = MetadataImage("c", security=NAMED)


def batches(*producer_ids: int) -> Any:
    return [(0, SimpleNamespace(producer_id=producer_id)) for producer_id in producer_ids]


def test_an_id_is_valid_only_for_its_owner() -> None:
    ann, bob = producer_id_for(5, "User:ann", SECURE), producer_id_for(5, "User:bob", SECURE)
    assert ann != bob and owned_producer_number(ann, "User:ann", SECURE) == 5
    check_owner(batches(ann, -1), "User:ann", SECURE)
    for made_up in (bob, 5, ann + 1, ann + 2**PRODUCER_NUMBER_BITS):
        with pytest.raises(FencedProducer, match="not issued to User:ann; request a new one"):
            check_owner(batches(ann, made_up), "User:ann", SECURE)


def test_the_id_format_is_stable() -> None:
    """Producers keep their ids across a broker upgrade."""
    assert producer_id_for(7, "User:ann", SECURE) == 4518372390723387399
    assert max(producer_id_for(n, "User:ann", SECURE) for n in range(100)) < 2**62, "what requests may have"


def test_ids_can_be_exhausted() -> None:
    producer_id_for(2**PRODUCER_NUMBER_BITS - 1, "User:ann", SECURE)
    with pytest.raises(InvalidRequest, match="exhausted"):
        producer_id_for(2**PRODUCER_NUMBER_BITS, "User:ann", SECURE)


def test_without_principals_ids_have_no_owner() -> None:
    assert producer_id_for(5, "anonymous", OPEN) == 5
    check_owner(batches(5, producer_id_for(6, "User:ann", SECURE)), "anonymous", OPEN)


async def test_ids_have_owners_once_access_control_is_enabled(world: Any, make_request: Callable[..., Request]) -> None:
    consensus = world.cluster.consensus = MetadataCluster()
    world.configure(image=lambda: consensus.image)
    handler = partial(init_producer_id, world.cluster, ProducerIds(world.cluster))

    async def init_producer(*identity: int, user: str = "ann") -> tuple[int, int]:
        request = make_request(apis.INIT_PRODUCER_ID, InitProducerIdRequest(*identity))
        request.peer.principal = f"User:{user}"
        response: Any = (await handler(request)).message
        return response.producer_id, response.producer_epoch

    unowned, _ = await init_producer()
    check_owner(batches(unowned), "User:bob", consensus.image)
    consensus.machine.image = consensus.image.with_security(consensus.index, NAMED)
    assert await init_producer(unowned, 0) == (producer_id_for(1, "User:ann", SECURE), 0), (
        "an id without an owner is replaced"
    )
    with pytest.raises(FencedProducer):
        check_owner(batches(unowned), "User:ann", consensus.image)
    own = producer_id_for(1, "User:ann", SECURE)
    assert await init_producer(own, 0) == (own, 1)
    assert await init_producer(own, 0, user="bob") == (producer_id_for(2, "User:bob", SECURE), 0)
    assert await init_producer(own, 1) == (own, 2), "nobody else can raise it"
