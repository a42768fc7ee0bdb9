"""The administrative requests with which pods add and remove brokers and set up scraping. All can be repeated."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterable, Sequence

from flyq.client.admin.admin import Admin
from flyq.model.errors import InvalidReplicationFactor, InvalidRequest, MetadataConflict, UnknownBroker, UserExists
from flyq.model.security import CLUSTER, Acl, Operation, ResourceKind

_log = logging.getLogger("flyq.broker")

METRICS_USER = "flyq-metrics"


async def admit(admin: Admin, broker_ids: Iterable[int]) -> int | None:
    """Add an observer under the first id that was never removed. Return that id, or None if all were removed."""
    for broker_id in broker_ids:
        try:
            await admin.add_broker(broker_id)
        except InvalidRequest as refusal:
            # Every refusal has this class, so another request finds the cause.
            try:
                if not await _resume(admin, broker_id):
                    continue
            except UnknownBroker:
                raise refusal from None
        return broker_id
    return None


async def _resume(admin: Admin, broker_id: int) -> bool:
    """Cancel any scale-down of an observer. Return False if it was removed. Raises `UnknownBroker` for other ids."""
    try:
        await admin.drain_broker(broker_id, cancel=True)
    except InvalidRequest:
        # The caller gives up the broker's data, so confirm the cause: only a repeated removal would change nothing.
        if await admin.remove_broker(broker_id, validate_only=True):
            raise
        return False
    return True


async def shrink(admin: Admin, surplus: Sequence[int]) -> None:
    """Start moving the replicas off these observers, and remove those that have none left."""
    try:
        for broker_id in surplus:
            await admin.drain_broker(broker_id)
        plan = await admin.plan_reassignments(drain=surplus)
    except InvalidReplicationFactor as error:
        raise InvalidReplicationFactor(
            f"the scale-down cannot finish, and writes may fail once its pods stop: {error.message}. To cancel it, "
            "raise `replicas` again, or undo the `helm rollback` that lowered it. Keep the volumes of those pods"
        ) from None
    await admin.reassign_partitions(plan)
    for broker_id in surplus:
        with contextlib.suppress(MetadataConflict):  # it still has replicas
            await admin.remove_broker(broker_id)
            _log.info("removed broker %d, because the cluster was scaled down", broker_id)


async def create_metrics_token(admin: Admin) -> str:
    """Return a new token that can only describe the cluster."""
    with contextlib.suppress(UserExists):
        await admin.create_user(METRICS_USER)
    await admin.alter_acls(add=[Acl(f"User:{METRICS_USER}", Operation.DESCRIBE, ResourceKind.CLUSTER, CLUSTER)])
    return await admin.create_token(METRICS_USER, scopes=[Operation.DESCRIBE], note="Prometheus")
