"""Leader elections (M8), unclean recovery (M5) and cluster-wide configuration changes.

Requests are validated here, and checked again against the current metadata when their command is applied.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from typing import Any

from flyq.broker.groups.offsets_topic import name_of_id
from flyq.broker.services.admin.topics import check_strategies
from flyq.broker.services.context import ClusterContext, Partitions
from flyq.broker.services.proposer import Proposer
from flyq.metadata.commands.commands import (
    AcknowledgeLoss,
    AlterClusterConfigs,
    ElectPreferred,
    LedPartition,
    SetFeatureLevel,
    UncleanRecover,
)
from flyq.metadata.image.group_image import OFFSETS_TOPIC
from flyq.metadata.image.image import MetadataImage, PartitionState
from flyq.model.config_input import normalize_config
from flyq.model.errors import (
    FencedLeaderEpoch,
    FlyqError,
    InternalTopic,
    InvalidConfig,
    InvalidRequest,
    NotEnoughReplicas,
    UnknownBroker,
    UnknownPartition,
    UnknownTopicId,
)
from flyq.model.feature_levels import DATA_LOSS_LEVEL, RECORD_SETTINGS_LEVEL
from flyq.model.ids import PartitionId
from flyq.model.kafka_topic_config import RECORD_SETTINGS, needed_level
from flyq.model.messages.cluster import (
    AcknowledgeLossRequest,
    AlterConfigsRequest,
    Election,
    ElectionResult,
    RecoverPartitionRequest,
)
from flyq.model.messages.core import error_fields

audit = logging.getLogger("flyq.audit")


class ClusterController:
    """Makes cluster-level changes. Methods return once this broker has applied the change, or raise `FlyqError`."""

    def __init__(self, context: ClusterContext, partitions: Partitions) -> None:
        self._context = context
        self._partitions = partitions
        self._proposer = Proposer(context)

    # -- leaders ------------------------------------------------------------------------------------------

    async def elect(
        self, wanted: Sequence[Election], timeout_ms: int, *, dry_run: bool = False
    ) -> list[ElectionResult]:
        """Elect each partition's preferred leader (M8). Returns one result per partition, in order."""
        image = self._context.image()
        results: list[ElectionResult] = []
        moves: dict[int, LedPartition] = {}
        for at, election in enumerate(wanted):
            try:
                state = elect_check(image, election)
            except FlyqError as error:
                results.append(_result(election, **error_fields(error)))
                continue
            results.append(_result(election, leader=state.leader, leader_epoch=state.leader_epoch))
            if state.leader != state.replicas[0]:
                moves[at] = LedPartition(election.topic_id, election.partition, state.leader_epoch)
                results[at].changed = dry_run
        if dry_run or not moves:
            return results
        changed = (await self._proposer.propose(ElectPreferred(list(moves.values())), timeout_ms))["changed"]
        for at, done in zip(moves, changed, strict=True):
            results[at] = self._elected(wanted[at], done)
        return results

    def _elected(self, election: Election, changed: bool) -> ElectionResult:
        state = self._context.image().partition(PartitionId(election.topic_id, election.partition))
        if state is None:
            return _result(election, **error_fields(UnknownTopicId("the topic was deleted concurrently")))
        first = state.replicas[0]
        if not changed and state.leader != first:
            error = NotEnoughReplicas(f"the partition changed concurrently and broker {first} is not its leader; retry")
            return _result(election, **error_fields(error))
        return _result(election, leader=state.leader, leader_epoch=state.leader_epoch, changed=changed)

    # -- recovery -----------------------------------------------------------------------------------------

    async def recover(self, wanted: RecoverPartitionRequest, operator: str) -> int:
        """Make `wanted.broker_id` the leader by unclean recovery (M5), and return the new leader epoch.

        The recovery is recorded by the `flyq.audit` logger and in the Raft log. Raises `MetadataConflict` if the
        partition's epochs or the broker's incarnation have changed since the operator read them.
        """
        image = self._context.image()
        partition_id = PartitionId(wanted.topic_id, wanted.partition)
        if image.partition(partition_id) is None:
            raise _unknown(image, partition_id)
        if wanted.broker_id not in image.brokers:
            raise UnknownBroker(f"there is no broker {wanted.broker_id}")
        reason = wanted.reason.strip()
        if not reason:
            raise InvalidRequest("an unclean recovery needs a reason for the audit log")
        command = UncleanRecover(
            topic_id=wanted.topic_id,
            partition=wanted.partition,
            leader_epoch=wanted.leader_epoch,
            partition_epoch=wanted.partition_epoch,
            broker_id=wanted.broker_id,
            incarnation=wanted.incarnation,
            operator=operator[:200],
            reason=reason,
        )
        told: dict[str, Any] = self._proposer.try_out(command)
        if not wanted.validate_only:
            told = await self._audited(image, command, wanted.timeout_ms)
        return int(told["leader_epoch"])

    async def _audited(self, image: MetadataImage, command: UncleanRecover, timeout_ms: int) -> dict[str, Any]:
        name = f"{image.topics_by_id[command.topic_id].name}-{command.partition}"
        what = "unclean recovery of %s (topic id %d) on broker %d by %r, reason %r"
        facts = (name, command.topic_id, command.broker_id, command.operator, command.reason)
        try:
            told = await self._proposer.propose(command, timeout_ms)
        except FlyqError as error:
            audit.warning(what + ": not confirmed: %s", *facts, error.message)
            raise
        audit.warning(what + ": done, leader epoch %d", *facts, told["leader_epoch"])
        return told

    async def acknowledge_loss(self, wanted: AcknowledgeLossRequest) -> bool:
        """Clear `data_loss_possible` (M5) and return whether it was set.

        Raises `MetadataConflict` if there has been a newer recovery.
        """
        deadline = asyncio.get_running_loop().time() + wanted.timeout_ms / 1000
        await self._proposer.refresh(deadline)
        image = self._context.image()
        partition_id = PartitionId(wanted.topic_id, wanted.partition)
        if image.partition(partition_id) is None:
            raise _unknown(image, partition_id)
        command = AcknowledgeLoss(wanted.topic_id, wanted.partition, wanted.recovery_epoch)
        result = self._proposer.try_out(command, after=SetFeatureLevel(max(image.feature_level, DATA_LOSS_LEVEL)))
        if result["changed"] and not wanted.validate_only:
            await self._proposer.raise_level(DATA_LOSS_LEVEL, deadline)
            result = await self._proposer.propose(command, deadline=deadline)
        return bool(result["changed"])

    # -- configurations -----------------------------------------------------------------------------------

    async def alter_configs(self, wanted: AlterConfigsRequest, deadline: float) -> dict[str, str]:
        """Change the cluster-wide topic defaults, and return all that are now set.

        If `min.insync.replicas` changes, the same command re-evaluates every affected partition (M5).
        """
        configs = normalize_config(wanted.set_configs)
        check_strategies(configs)
        if not wanted.set_configs and not wanted.remove_configs:
            raise InvalidConfig("no cluster-wide configuration change was given")
        active, needed = self._context.image().feature_level, needed_level(configs, of_topic=False)
        level = SetFeatureLevel(needed) if active < needed else None
        unknown = RECORD_SETTINGS if active < RECORD_SETTINGS_LEVEL else ()
        removed = [key for key in wanted.remove_configs if key not in unknown]
        command = AlterClusterConfigs(configs, removed, wanted.expected)
        told: dict[str, Any] = self._proposer.try_out(command, after=level)
        if not wanted.validate_only:
            await self._proposer.raise_level(needed, deadline)
            told = await self._proposer.propose(command, wanted.timeout_ms)
            left = max(0.0, deadline - asyncio.get_running_loop().time())
            await self._partitions.wait_applied(left)
        return dict(told["configs"])


def elect_check(image: MetadataImage, election: Election) -> PartitionState:
    """Return the partition's state if its preferred replica leads, or is unfenced, in sync and not impaired (M8).

    Raises `UnknownTopicId`, `UnknownPartition`, `InternalTopic`, `FencedLeaderEpoch` or `NotEnoughReplicas`.
    """
    partition_id = PartitionId(election.topic_id, election.partition)
    state = image.partition(partition_id)
    if state is None:
        raise _unknown(image, partition_id)
    if election.leader_epoch >= 0 and election.leader_epoch != state.leader_epoch:
        raise FencedLeaderEpoch(
            f"the partition changed concurrently: its leader epoch is {state.leader_epoch}, not {election.leader_epoch}"
        )
    first = state.replicas[0]
    if state.leader != first and (first in image.fenced or first not in state.isr):
        why = "is fenced" if first in image.fenced else "is not in sync"
        raise NotEnoughReplicas(f"broker {first}, the preferred replica, cannot lead now: it {why}")
    if state.leader != first and first in image.impaired:
        raise NotEnoughReplicas(
            f"broker {first}, the preferred replica, cannot lead now: it has a full or stalled disk"
        )
    return state


def _unknown(image: MetadataImage, partition_id: PartitionId) -> FlyqError:
    topic = image.topic_by_id(partition_id.topic_id)
    if name_of_id(image, partition_id.topic_id) == OFFSETS_TOPIC:
        return InternalTopic(f"topic {OFFSETS_TOPIC} is internal: its leaders are the group coordinators")
    if topic is None:
        return UnknownTopicId(f"there is no topic with id {partition_id.topic_id}")
    return UnknownPartition(
        f"{topic.name} has {len(topic.partitions)} partitions; there is no partition {partition_id.partition}"
    )


def _result(election: Election, **fields: Any) -> ElectionResult:
    return ElectionResult(topic_id=election.topic_id, partition=election.partition, **fields)
