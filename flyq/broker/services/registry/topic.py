"""What the cluster's metadata says about `_schemas`, and the calls to its leader."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar

from flyq.broker.services.context import ClusterContext
from flyq.host.filesystem import Buffer
from flyq.metadata.image.image import TopicState
from flyq.model.errors import FlyqError, NotAvailable, NotLeader, UnknownPartition, UnsupportedVersion
from flyq.model.messages.core import TopicAlteration
from flyq.model.names import SCHEMAS_TOPIC
from flyq.replica.peers.calls import Method

CONFIGS = {"cleanup.policy": "compact", "flush.policy": "group", "segment.bytes": str(2**24)}
"""The settings with which FlyQ creates the topic. No other registry knows `flush.policy`."""
RELEASE_ADVICE = 'release the topic by sending {"owner": "external"} with PUT to /registry/owner'
WAIT_SECONDS = 10.0
"""How long a request waits for a leader, which covers an election."""
_PAUSE_SECONDS = 0.1

_T = TypeVar("_T")


def is_made_for_flyq(topic: TopicState) -> bool:
    """Return whether FlyQ may write to the topic while it is empty. Otherwise an external registry is about to."""
    return "flush.policy" in topic.configs


def endangers_schemas(alteration: TopicAlteration) -> bool:
    """Return whether a change of the topic could lose schemas, or hide them from the registry."""
    policies = ("cleanup.policy", "flush.policy")
    is_changed = any(alteration.set_configs.get(key, CONFIGS[key]).strip() != CONFIGS[key] for key in policies)
    return is_changed or "cleanup.policy" in alteration.remove_configs or alteration.partitions > 1


def leader_of(topic: TopicState) -> int:
    """Return the broker that leads the topic. Raises `NotLeader`."""
    if (leader := topic.partitions[0].leader) is None:
        raise NotLeader(f"topic {SCHEMAS_TOPIC} has no leader")
    return leader


async def call_leader(
    cluster: ClusterContext, leader: int, method: Method, body: bytes, payload: Sequence[Buffer], timeout: float
) -> tuple[bytes, memoryview]:
    """Call another broker. Raises its error, or one of `Calls.call`."""
    assert cluster.peer_calls is not None
    try:
        return await cluster.peer_calls.call(leader, method, body, payload, timeout=timeout)
    except UnsupportedVersion:
        raise NotAvailable(
            f"broker {leader} leads topic {SCHEMAS_TOPIC}, but its release has no registry; finish the upgrade"
        ) from None


async def retrying(
    attempt: Callable[[], Awaitable[_T]], seconds: float, may_retry: Callable[[FlyqError], bool] = lambda _: True
) -> _T:
    """Repeat `attempt` while its errors are transient. Raises `NotAvailable` after `seconds`, or its error."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + seconds
    previous = ""
    while True:
        try:
            return await attempt()
        except FlyqError as error:
            # The leader may not know the topic's partition yet.
            if not (error.retriable or isinstance(error, UnknownPartition)):
                raise
            if loop.time() + _PAUSE_SECONDS >= deadline or not may_retry(error):
                # The last attempt may have failed only because it had no time left.
                causes = error.message if previous in ("", error.message) else f"{previous}; {error.message}"
                raise NotAvailable(f"the schema registry is not available: {causes}") from None
            previous = error.message
        await asyncio.sleep(_PAUSE_SECONDS)
