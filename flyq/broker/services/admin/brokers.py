"""Add, drain and remove observers: brokers that are not Raft voters (M10)."""

from __future__ import annotations

import asyncio

from flyq.broker.services.admin.cluster import raft_view_of
from flyq.broker.services.context import ClusterContext
from flyq.broker.services.proposer import Proposer
from flyq.metadata.commands.commands import AddBroker, Command, DrainBroker, RemoveBroker, SetFeatureLevel
from flyq.model.errors import InvalidRequest
from flyq.model.feature_levels import REASSIGNMENT_LEVEL
from flyq.model.messages.cluster import AlterBrokerRequest, AlterBrokerResponse
from flyq.model.request import Reply, ServiceRequest


async def alter_broker(
    context: ClusterContext, proposer: Proposer, request: ServiceRequest[AlterBrokerRequest]
) -> Reply[AlterBrokerResponse]:
    """Add, drain or remove a broker, or cancel its draining (`resume`).

    Adding, draining or removing a voter is rejected here, because the metadata does not list the voters.
    """
    message = request.message
    deadline = asyncio.get_running_loop().time() + message.timeout_ms / 1000
    command = _command(context, message)
    await proposer.refresh(deadline)
    level = SetFeatureLevel(max(REASSIGNMENT_LEVEL, context.image().feature_level))
    result = proposer.validate(command, after=level)
    if not message.validate_only:
        await proposer.raise_feature_level(REASSIGNMENT_LEVEL, deadline)
        result = await proposer.propose(command, message.timeout_ms)
    return Reply(AlterBrokerResponse(result["changed"]))


def _command(context: ClusterContext, message: AlterBrokerRequest) -> Command:
    broker_id = message.broker_id
    voters = raft_view_of(context).voters
    if message.action == "resume":
        return DrainBroker(broker_id, draining=False)
    if broker_id in voters:
        raise InvalidRequest(
            f"broker {broker_id} is a voter and cannot be added or removed; to move it to another machine, use "
            "`flyq admin brokers replace`"
        )
    if len(voters) == 1:
        raise InvalidRequest("a single broker cannot have observers; use `flyq admin cluster grow` first")
    if message.action == "add":
        return AddBroker(broker_id)
    return DrainBroker(broker_id, draining=True) if message.action == "drain" else RemoveBroker(broker_id)
