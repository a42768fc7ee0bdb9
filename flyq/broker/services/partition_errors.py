"""Prepares partition errors for clients.

`NotLeader` names the leader or says why there is none. Corruption and disk failures become retriable if another replica
can become leader.
"""

from __future__ import annotations

from typing import Any

from flyq.broker.services.addresses import client_endpoint
from flyq.broker.services.context import BrokerContext
from flyq.metadata.image.image import PartitionState
from flyq.metadata.image.leaderless import why_leaderless
from flyq.model.errors import CorruptLog, FlyqError, NotLeader, PartitionOffline, StorageFailed
from flyq.model.ids import PartitionId
from flyq.model.messages.core import error_fields


def partition_error_fields(context: BrokerContext, partition_id: PartitionId, error: FlyqError) -> dict[str, Any]:
    """Return the `error`, `message` and `details` fields of a failed partition's result."""
    return error_fields(client_partition_error(context, partition_id, error))


def client_partition_error(context: BrokerContext, partition_id: PartitionId, error: FlyqError) -> FlyqError:
    """Return the error to send to the client, based on this broker's current metadata."""
    if not isinstance(error, NotLeader | CorruptLog | StorageFailed):
        return error
    # "conversion" means that a batch could not be converted to the client's format. "remote" means that an object of
    # the remote store is damaged. This replica is intact, and another leader would fail as well.
    if error.details.get("conversion") or error.details.get("remote"):
        return error
    image = context.image()
    state = image.partition(partition_id)
    if state is None:
        return error
    if not isinstance(error, NotLeader):
        return _as_retriable(state, context.broker_id, error)
    details: dict[str, Any] = {"leader": state.leader, "leader_epoch": state.leader_epoch}
    message = error.message
    if state.leader is None:
        message = f"{message}; {why_leaderless(image, state)}"
    elif (client := client_endpoint(image, state.leader, "")) is not None:
        details |= {"host": client.host, "port": client.port}  # `readdress` changes these for other listeners
    return NotLeader(message, error.details | details)


def _as_retriable(state: PartitionState, broker_id: int, error: CorruptLog | StorageFailed) -> FlyqError:
    """Make a storage error retriable, unless this is the only replica.

    Another replica will lead, because a corrupt replica is dropped (S5) and a broker whose disk fails stops (S3).
    """
    if state.is_sole_replica(broker_id):
        return error
    problem = "replica is corrupt and is being replaced" if isinstance(error, CorruptLog) else "disk has failed"
    return PartitionOffline(
        f"this broker's {problem}; another broker will become leader: {error.message}", error.details
    )
