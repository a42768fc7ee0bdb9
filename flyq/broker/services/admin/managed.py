"""Reads and changes the record of what `flyq admin apply` manages (M15)."""

from __future__ import annotations

import asyncio

from flyq.broker.services.context import ClusterContext
from flyq.broker.services.proposer import Proposer
from flyq.metadata.commands.commands import AlterManaged, SetFeatureLevel
from flyq.model.feature_levels import MANAGED_LEVEL
from flyq.model.messages import managed as mg
from flyq.model.request import Reply, ServiceRequest


async def describe_managed(
    context: ClusterContext, request: ServiceRequest[mg.DescribeManagedRequest]
) -> Reply[mg.DescribeManagedResponse]:
    """Return the keys, and whether the cluster can store them."""
    await Proposer(context).refresh(asyncio.get_running_loop().time() + request.message.timeout_ms / 1000)
    image = context.image()
    response = mg.DescribeManagedResponse(
        supported=all(broker.level >= MANAGED_LEVEL for broker in image.brokers.values()),
        active=image.feature_level >= MANAGED_LEVEL,
        new_cluster=all(broker.incarnation == 1 for broker in image.brokers.values()),
    )
    return Reply(response, (image.managed,) if image.managed else ())


async def alter_managed(
    context: ClusterContext, request: ServiceRequest[mg.AlterManagedRequest]
) -> Reply[mg.AlterManagedResponse]:
    """Change the keys, raising the feature level if necessary."""
    message, proposer = request.message, Proposer(context)
    deadline = asyncio.get_running_loop().time() + message.timeout_ms / 1000
    command = AlterManaged(message.add, message.remove)
    if context.image().feature_level < MANAGED_LEVEL:
        level = SetFeatureLevel(MANAGED_LEVEL)
        proposer.validate(command, after=level)
        await proposer.propose(level, deadline=deadline)
    await proposer.propose(command, deadline=deadline)
    return Reply(mg.AlterManagedResponse())
