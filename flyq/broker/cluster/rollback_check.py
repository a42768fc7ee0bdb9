"""Refuse to start when the cluster's metadata is older than this broker's partitions.

Old metadata has old retention settings, leader epochs and in-sync sets, and acting on any of them can delete records.
This happens if an operator restores `raft/` from an old copy. The check runs before the broker registers, so putting
the up-to-date `raft/` back undoes that mistake completely.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial

from flyq.host.filesystem import FileSystem
from flyq.metadata.commands.commands import (
    MAX_PARTITIONS_PER_COMMAND,
    MAX_PRODUCER_IDS_PER_BLOCK,
    AdoptEpochs,
    AllocateProducerIds,
    PartitionAtEpoch,
    encode_command,
)
from flyq.metadata.image.image import MetadataImage
from flyq.model.errors import CorruptState, FlyqError, OutcomeUnknown
from flyq.model.feature_levels import VOTERS_LEVEL
from flyq.model.limits import PRODUCER_NUMBER_BITS
from flyq.raft.interfaces import Consensus
from flyq.storage.datadir.directory import translate_os_errors
from flyq.storage.datadir.incarnation import MAX_TRIED_INCARNATIONS
from flyq.storage.datadir.metadata_index import ACCEPT_OLDER_FILE, METADATA_INDEX_FILE, read_metadata_index
from flyq.storage.manager import LogManager

_log = logging.getLogger("flyq.broker")

_RETRY_SECONDS = 0.2
_MAX_SKIPPED_BLOCKS = 1000
"""The most blocks of producer ids to skip. Bounds the startup time if a log holds an id that no broker allocated."""


@contextlib.asynccontextmanager
async def rollback_check(
    fs: FileSystem, logs: LogManager, broker_id: int, consensus: Consensus, image: Callable[[], MetadataImage]
) -> AsyncIterator[None]:
    """Check the metadata on entry. The `async with` body must register the broker.

    An operator overrides the check by creating `ACCEPT_OLDER_FILE`, which is removed once the body has succeeded.

    Raises:
        CorruptState: The metadata was rolled back and no operator has accepted that.
    """
    data_dir, tried = logs.data_dir, logs.incarnation_tracker.tried
    with translate_os_errors("reading the metadata index", data_dir):
        index = await asyncio.to_thread(read_metadata_index, fs, data_dir)
        accepted = await asyncio.to_thread(fs.exists, f"{data_dir}/{ACCEPT_OLDER_FILE}")
    # The metadata is up to date if it has reached the stored Raft `index` and this broker's last registered
    # incarnation (a counter of its starts), which is the first entry of `tried`. The incarnation is not checked if
    # `tried` is full, because that entry may have been dropped. Nor is it checked if the broker has no partitions
    # (`owned`), because no data is then at risk.
    incarnation = tried[0][0] if logs.owned and len(tried) < MAX_TRIED_INCARNATIONS else 0

    def is_older() -> bool:
        broker = image().brokers.get(broker_id)
        return image().index < index or (broker.incarnation if broker else 0) < incarnation

    if is_older() or accepted:
        await _retry(consensus.barrier)
    if is_older():
        # If the metadata does not know this broker, starting is safe: all its partitions will be quarantined.
        if broker_id in image().brokers and not accepted:
            raise CorruptState(
                f"the cluster metadata is older than the partitions in {data_dir}, as if raft/ had been restored from "
                "an old copy; starting could delete records. See docs/runbook.md#quarantined"
            )
        _log.warning("starting with metadata that is older than the data in %s", data_dir)
        await asyncio.to_thread(_remove, fs, data_dir, METADATA_INDEX_FILE)
    if accepted:
        await _skip_producer_ids(logs, broker_id, consensus, image().producers.next_id)
        await _adopt_epochs(logs, broker_id, consensus, image())
    yield
    if accepted:
        await asyncio.to_thread(_remove, fs, data_dir, ACCEPT_OLDER_FILE)


async def _skip_producer_ids(logs: LogManager, broker_id: int, consensus: Consensus, next_id: int) -> None:
    """Allocate and discard producer ids until the ids that appear in the logs are used up.

    If a new producer received such an id, its records would look like duplicates.
    """
    # Only the low bits of an id are allocated in sequence. The high bits identify the user who owns the id.
    numbers = (producer_id % 2**PRODUCER_NUMBER_BITS for log in logs.logs.values() for producer_id in log.producers)
    highest = max([next_id, *numbers])
    # Allocate enough blocks to pass `highest`, and one more for ids that only other brokers have seen.
    blocks = (highest - next_id) // MAX_PRODUCER_IDS_PER_BLOCK + 2
    command = encode_command(AllocateProducerIds(broker_id, MAX_PRODUCER_IDS_PER_BLOCK))
    for _ in range(min(blocks, _MAX_SKIPPED_BLOCKS)):
        await _retry(lambda: consensus.propose(command))


async def _adopt_epochs(logs: LogManager, broker_id: int, consensus: Consensus, image: MetadataImage) -> None:
    """If this broker was recovered too, its sole replicas can be thousands of epochs ahead, and would stay offline."""
    if image.feature_level < VOTERS_LEVEL:  # this runs before the level is raised
        return
    ahead = [
        PartitionAtEpoch(state.topic_id, state.partition, log.leader_epochs.latest)
        for partition_id, log in logs.logs.items()
        if (state := image.partition(partition_id)) is not None
        and state.is_sole_replica(broker_id)
        and state.recovery_epoch >= 0
        and log.leader_epochs.latest > state.leader_epoch
    ]
    for start in range(0, len(ahead), MAX_PARTITIONS_PER_COMMAND):
        command = AdoptEpochs(broker_id, ahead[start : start + MAX_PARTITIONS_PER_COMMAND])
        await _retry(partial(consensus.propose, encode_command(command)))


async def _retry(call: Callable[[], Awaitable[object]]) -> None:
    while True:
        try:
            await call()
        except FlyqError as error:
            if not (error.retriable or isinstance(error, OutcomeUnknown)):
                raise
            await asyncio.sleep(_RETRY_SECONDS)
        else:
            return


def _remove(fs: FileSystem, data_dir: str, name: str) -> None:
    with translate_os_errors(f"removing {name}", data_dir):
        fs.unlink(f"{data_dir}/{name}")
        fs.sync_dir(data_dir)
