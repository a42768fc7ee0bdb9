"""Lists this broker's clients, without the topics that the caller may not describe."""

from __future__ import annotations

import asyncio
from functools import cache
from operator import itemgetter

import msgspec

from flyq.broker.groups.offsets_topic import name_of_id, topic_named
from flyq.broker.services.admin.client_report import VisibleName, describe_client, describe_failures
from flyq.broker.services.context import ClusterContext
from flyq.broker.services.policies.authorizer import RequestAuthorizer
from flyq.health.client_problems import longest_failing
from flyq.host.concurrency.pacing import Paced
from flyq.metadata.image.image import MetadataImage
from flyq.model.errors import UnknownTopic
from flyq.model.limits import MAX_RESPONSE_METADATA
from flyq.model.messages.clients import (
    ClientProblemsRequest,
    ClientProblemsResponse,
    FailingClient,
    ListClientsRequest,
    ListClientsResponse,
)
from flyq.model.reports.client_list import client_rank
from flyq.model.request import Peer, Reply, ServiceRequest
from flyq.model.security import Operation, ResourceKind

_MAX_RESPONSE_BYTES = MAX_RESPONSE_METADATA * 3 // 4
"""Measured in MessagePack, which is fast to encode and about as large as CBOR."""


async def list_clients(
    context: ClusterContext, authorizer: RequestAuthorizer, request: ServiceRequest[ListClientsRequest]
) -> Reply[ListClientsResponse]:
    """Return the busiest clients. Raises `NotAuthorized` or `UnknownTopic` for the request's topic."""
    topic, image, table = request.message.topic, context.image(), context.clients
    if topic is not None:
        authorizer.require("list_clients", request, [(Operation.DESCRIBE, ResourceKind.TOPIC, topic)])
        if topic_named(image, topic) is None:
            raise UnknownTopic(f"topic {topic!r} does not exist")
    visible_name = _visible_names(image, authorizer, request.peer)
    ranked = []
    async for client in Paced(table.recent(asyncio.get_running_loop().time())):
        info = describe_client(client, context.broker_id, visible_name, topic, table.shared.now)
        if info is not None and not client.is_forgotten:
            ranked.append((client_rank(info), info))
    ranked.sort(key=itemgetter(0))
    response, size = ListClientsResponse([], len(ranked), table.shared.now < table.shared.overflowed_until), 0
    for _, info in ranked[: request.message.limit]:
        size += len(msgspec.msgpack.encode(info))
        if size > _MAX_RESPONSE_BYTES:
            break
        response.clients.append(info)
    return Reply(response)


async def describe_client_problems(
    context: ClusterContext, authorizer: RequestAuthorizer, request: ServiceRequest[ClientProblemsRequest]
) -> Reply[ClientProblemsResponse]:
    table, visible_name = context.clients, _visible_names(context.image(), authorizer, request.peer)
    failing: list[FailingClient] = []
    async for client, failures in Paced(list(table.shared.with_failures.items())):
        failing += describe_failures(client, failures, visible_name, table.shared.now)
    connections = table.connection_watch.notice(table.shared.now)
    return Reply(ClientProblemsResponse(longest_failing(failing), len(failing), connections))


def _visible_names(image: MetadataImage, authorizer: RequestAuthorizer, peer: Peer) -> VisibleName:
    @cache
    def visible_name(key: int | str) -> str | None:
        name = key if isinstance(key, str) else name_of_id(image, key)
        return name if name and authorizer.can_describe(peer, ResourceKind.TOPIC, name) else None

    return visible_name
