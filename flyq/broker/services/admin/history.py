"""Limits describe_history to the groups and topics that a client may describe."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import cache
from typing import NamedTuple, TypeAlias

from flyq.broker.services.policies.authorizer import RequestAuthorizer
from flyq.model.messages.history import DescribeHistoryRequest, DescribeHistoryResponse
from flyq.model.request import Reply, ServiceRequest
from flyq.model.security import CLUSTER, ResourceKind, resource_name


class Visibility(NamedTuple):
    """Whether a client may describe a group, and a topic."""

    group: Callable[[bytes], bool]
    topic: Callable[[str], bool]


HistorySource: TypeAlias = Callable[
    [ServiceRequest[DescribeHistoryRequest], Visibility | None], Awaitable[Reply[DescribeHistoryResponse]]
]
"""Describes the history. Without a `Visibility`, the client sees everything."""


def describe_history(
    source: HistorySource, authorizer: RequestAuthorizer, request: ServiceRequest[DescribeHistoryRequest]
) -> Awaitable[Reply[DescribeHistoryResponse]]:
    """Give a client without `describe` on the cluster the same verdicts about its own groups as an administrator."""
    peer = request.peer
    if authorizer.can_describe(peer, ResourceKind.CLUSTER, CLUSTER):
        return source(request, None)
    sees_group = cache(lambda group: authorizer.can_describe(peer, ResourceKind.GROUP, resource_name(group)))
    sees_topic = cache(lambda topic: authorizer.can_describe(peer, ResourceKind.TOPIC, topic))
    return source(request, Visibility(sees_group, sees_topic))
