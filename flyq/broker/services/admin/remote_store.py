"""Verifies the remote store of tiered topics (U14), and gives up one that is lost (U1)."""

from __future__ import annotations

import asyncio

from flyq.broker.services.context import ClusterContext, LogContext
from flyq.broker.services.proposer import Proposer
from flyq.metadata.commands.remote_commands import DropRemoteLog
from flyq.model.errors import InvalidRequest
from flyq.model.ids import PartitionId
from flyq.model.messages import remote as rm
from flyq.model.reports.limits import abbreviate
from flyq.model.request import Reply, ServiceRequest
from flyq.model.settings.tiered_config import DELETE_ON_DISABLE, REMOTE_STORAGE, is_tiered

_MAX_NAMED_TOPICS = 10
_DROPS_AT_ONCE = 64


async def verify_remote_log(
    context: LogContext, request: ServiceRequest[rm.VerifyRemoteLogRequest]
) -> Reply[rm.VerifyRemoteLogResponse]:
    """Raises `NotLeader`, `NotReady`, or `NotAvailable` with the store's reason."""
    message = request.message
    return Reply(await context.verify_remote_log(PartitionId(message.topic_id, message.partition), message.offset))


async def give_up_remote_store(
    context: ClusterContext, request: ServiceRequest[rm.GiveUpRemoteStoreRequest]
) -> Reply[rm.GiveUpRemoteStoreResponse]:
    """Drop the retired remote logs without emptying their prefixes. Raises `InvalidRequest` while a topic is tiered."""
    proposer, deadline = Proposer(context), asyncio.get_running_loop().time() + request.message.timeout_ms / 1000
    await proposer.refresh(deadline)
    image = context.image()
    if tiered := sorted(topic.name for topic in image.topics_by_id.values() if is_tiered(topic.configs)):
        raise InvalidRequest(
            f"these topics still use the remote store: {abbreviate(tiered, _MAX_NAMED_TOPICS)}; if their records there "
            f"are lost for good, delete the topics, or keep their local records with {REMOTE_STORAGE}=false and "
            f"{DELETE_ON_DISABLE}=true"
        )
    drops = [DropRemoteLog(*partition, prefix) for partition, prefix in image.remote.retired.items()]
    for first in () if request.message.validate_only else range(0, len(drops), _DROPS_AT_ONCE):
        proposals = (proposer.propose(drop, deadline=deadline) for drop in drops[first : first + _DROPS_AT_ONCE])
        for result in await asyncio.gather(*proposals, return_exceptions=True):
            if isinstance(result, BaseException):
                raise result
    return Reply(rm.GiveUpRemoteStoreResponse(len(drops)))
