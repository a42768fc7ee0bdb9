"""init_producer_id (11): a new producer id, or the next epoch of one (P1, P5)."""

from __future__ import annotations

from typing import cast

from flyq.broker.cluster.producer_owners import id_for, number_of
from flyq.broker.services.interfaces import Services
from flyq.broker.services.producer_ids import ProducerIds
from flyq.model.errors import InvalidRequest
from flyq.model.messages.producer import NO_ID, InitProducerIdRequest, InitProducerIdResponse
from flyq.protocol.request import Reply, Request


class InitProducerIdHandler:
    """A coroutine: the answer may need a metadata command."""

    def __init__(self, services: Services) -> None:
        self._services = services
        self._ids = ProducerIds(services)

    async def __call__(self, request: Request) -> Reply:
        """Who asks for the next epoch of an id that is not his gets a new one. Raises `InvalidRequest` for half an
        identity, and for an id that was never given out."""
        message = cast(InitProducerIdRequest, request.message)
        if (message.producer_id == NO_ID) != (message.producer_epoch == NO_ID):
            raise InvalidRequest(
                f"producer_id {message.producer_id} and producer_epoch {message.producer_epoch}: give both, or neither"
            )
        await self._ids.let_have_owners()
        principal, number = request.peer.principal, None
        if message.producer_id != NO_ID:
            number = number_of(message.producer_id, principal, self._services.image())
        if number is None:
            number, epoch = await self._ids.take(), 0
        else:
            number, epoch = await self._ids.bump(number, message.producer_epoch)
        return Reply(InitProducerIdResponse(id_for(number, principal, self._services.image()), epoch))
