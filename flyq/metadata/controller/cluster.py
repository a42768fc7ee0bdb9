"""The controller's handlers for producer ids (M6), cluster-wide configuration (M5) and broker settings (A8).

Each handler takes the command's Raft index as `index`, and returns the metadata records to apply and the reply.
"""

from __future__ import annotations

from types import MappingProxyType

from flyq.metadata.commands.commands import (
    MAX_ID,
    MAX_PRODUCER_EPOCH,
    AllocateProducerIds,
    AlterBrokerConfigs,
    AlterClusterConfigs,
    BumpProducerEpoch,
)
from flyq.metadata.commands.reply import Reply
from flyq.metadata.controller.configs import altered_configs
from flyq.metadata.controller.decision import Decision, apply_min_insync
from flyq.metadata.image.image import MetadataImage, ProducerIds
from flyq.metadata.image.records import BrokerConfigsChanged, ClusterConfigsChanged, ProducerIdsChanged, Record
from flyq.model.errors import InvalidRequest, UnknownBroker
from flyq.model.feature_levels import BROKER_CONFIG_LEVEL
from flyq.model.settings.broker_config import ALL_BROKERS, checked_broker_configs

MAX_REMEMBERED_EPOCHS = 10_000
"""The most producers whose epoch is stored. An evicted producer gets a new id at its next epoch bump, which is safe."""


def allocate_producer_ids(image: MetadataImage, index: int, command: AllocateProducerIds) -> Decision:
    """Allocate a block of ids that have never been used (M6)."""
    first = image.producers.next_id
    if first + command.count > MAX_ID:
        raise InvalidRequest("producer ids are exhausted")
    after = ProducerIds(first + command.count, image.producers.epochs)
    return (ProducerIdsChanged(after),), Reply({"first": first, "count": command.count})


def bump_producer_epoch(image: MetadataImage, index: int, command: BumpProducerEpoch) -> Decision:
    """Give the producer its next epoch, or a new id (M6).

    A repeated request raises the epoch again, because a retry cannot be distinguished from a second producer with
    the same id. Skipping an epoch is harmless.
    """
    producers = image.producers
    if command.producer_id >= producers.next_id:
        raise InvalidRequest(f"producer id {command.producer_id} was never allocated")
    epoch = next_epoch(producers, command.producer_id, command.epoch)
    # A transactional producer gets a new id instead, because only transaction operations may change its epoch (T2).
    if epoch is None or image.transactions.uses_number(command.producer_id):
        new_id = producers.next_id
        epochs = {pid: e for pid, e in producers.epochs.items() if pid != command.producer_id}
        after = ProducerIds(new_id + 1, MappingProxyType(_evict_oldest(epochs)))
        return (ProducerIdsChanged(after),), Reply({"producer_id": new_id, "epoch": 0})
    epochs = {pid: e for pid, e in producers.epochs.items() if pid != command.producer_id}
    epochs[command.producer_id] = epoch
    after = ProducerIds(producers.next_id, MappingProxyType(_evict_oldest(epochs)))
    return (ProducerIdsChanged(after),), Reply({"producer_id": command.producer_id, "epoch": epoch})


def next_epoch(producers: ProducerIds, producer_id: int, epoch: int) -> int | None:
    """Return the next epoch of a producer that is at `epoch`, or None if it must get a new id instead."""
    current = producers.epochs.get(producer_id)
    maybe_evicted = current is None and len(producers.epochs) >= MAX_REMEMBERED_EPOCHS
    bumped = max(epoch, current or 0) + 1
    return None if maybe_evicted or bumped > MAX_PRODUCER_EPOCH else bumped


def _evict_oldest(epochs: dict[int, int]) -> dict[int, int]:
    """Keep the `MAX_REMEMBERED_EPOCHS` most recently bumped producers, which are last in the dictionary."""
    surplus = len(epochs) - MAX_REMEMBERED_EPOCHS
    return dict(list(epochs.items())[surplus:]) if surplus > 0 else epochs


def alter_cluster_configs(image: MetadataImage, index: int, command: AlterClusterConfigs) -> Decision:
    """Compare-and-set the cluster-wide defaults for topic configuration (M0, M5).

    If min.insync.replicas changes, recompute the eligible leader replicas (ELR) of the affected partitions.
    """
    configs = altered_configs(image.configs, command, "the cluster", image.feature_level)
    if configs == image.configs:
        return (), Reply({"configs": configs})
    records: list[Record] = [ClusterConfigsChanged(configs)]
    for topic in image.topics_by_id.values():
        records += apply_min_insync(image, topic, {**configs, **topic.configs})
    return tuple(records), Reply({"configs": configs})


def alter_broker_configs(image: MetadataImage, index: int, command: AlterBrokerConfigs) -> Decision:
    """Remove and then set the settings of one broker or of all brokers. Removing an unset key is not an error."""
    if image.feature_level < BROKER_CONFIG_LEVEL:
        raise InvalidRequest(f"broker settings need feature level {BROKER_CONFIG_LEVEL}; upgrade all brokers first")
    if command.broker_id != ALL_BROKERS and command.broker_id not in image.brokers:
        raise UnknownBroker(f"there is no broker {command.broker_id}")
    current = image.broker_configs.get(command.broker_id, {})
    kept = {key: value for key, value in current.items() if key not in command.remove}
    configs = dict(sorted((kept | checked_broker_configs(command.set)).items()))
    changed = configs != current
    return (BrokerConfigsChanged(command.broker_id, configs),) if changed else (), Reply({"changed": changed})
