"""Make a stopped broker the only voter of a cluster that has permanently lost a majority of its voters (M17)."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import Collection, Iterator
from typing import Literal, NamedTuple

from flyq.broker.cluster.voter_check import stored_image, stored_voters
from flyq.host.clock import SystemClock
from flyq.host.filesystem import FileSystem
from flyq.metadata.commands.commands import (
    MAX_PRODUCER_IDS_PER_BLOCK,
    AbandonBrokers,
    AllocateProducerIds,
    Command,
    FenceBroker,
    encode_command,
)
from flyq.metadata.image.image import Endpoint, MetadataImage
from flyq.model.errors import UsageError
from flyq.model.feature_levels import BASE_LEVEL
from flyq.model.releases import LAST_LOW_LEVEL_RELEASE
from flyq.raft.store import offline
from flyq.raft.store.store import STANDALONE_FILE
from flyq.storage.datadir.directory import raise_directory_format, read_directory_meta, translate_os_errors
from flyq.storage.datadir.metadata_index import ACCEPT_OLDER_FILE, read_metadata_index
from flyq.storage.datadir.voters import check_not_growing

_SKIPPED_BLOCKS = 10
"""The lost brokers may have given out further producer ids. Records with a reused id would look like duplicates."""
_SKIPPED_EPOCHS = 10_000
_CONNECT_SECONDS = 2.0

Outlook = Literal["complete", "behind", "undecided", "lost"]


class AffectedPartition(NamedTuple):
    """A partition with a replica on a lost broker. `replicas` are the remaining ones.

    `state` is `complete` if one of them was in sync, and `lost` if there is none. Otherwise it is `behind` for a single
    replica, which becomes the leader, and `undecided` for several, among which an operator must choose.
    """

    topic: str
    partition: int
    replicas: list[int]
    state: Outlook


class Recovery(NamedTuple):
    """What a recovery does. The survivor's log ends at `term` and `last_index`, and names `voters`.

    `kept` are the other brokers that keep their replicas.
    """

    broker: int
    term: int
    last_index: int
    voters: list[int]
    lost: list[int]
    kept: list[int]
    partitions: list[AffectedPartition]


def recover_cluster(
    fs: FileSystem, data_dir: str, lost: Collection[int] | None = None, *, dry_run: bool = False
) -> Recovery:
    """Recover the cluster from this directory, without the `lost` brokers: by default, the other voters. Blocks.

    Only the Raft files and the format version change. Raises `DataFolderLocked` while the broker runs, or `FlyqError`.
    """
    raft_dir = f"{data_dir}/raft"
    with contextlib.ExitStack() as stack, translate_os_errors("recovering the cluster", data_dir):
        if (meta := read_directory_meta(fs, data_dir)) is None:
            raise UsageError(f"{data_dir} is not the data directory of a broker that has run")
        stack.callback(fs.lock_directory(data_dir).release)
        check_not_growing(fs, data_dir)
        if fs.exists(f"{data_dir}/{STANDALONE_FILE}"):
            raise UsageError(f"{data_dir} belongs to a standalone broker, which needs no quorum")
        image, survivor = stored_image(fs, raft_dir, meta.cluster_id), meta.broker_id
        if survivor not in image.brokers:
            raise UsageError(f"the metadata in {data_dir} does not include broker {survivor}; use another survivor")
        voters = stored_voters(fs, data_dir, image)
        lost = set(voters) - {survivor} if lost is None else set(lost)
        others = {*image.brokers, *voters} - {survivor}
        if unknown := sorted(lost - others):
            raise UsageError(f"broker {unknown[0]} cannot be lost: the other brokers are {sorted(others)}")
        if outdated := lost.intersection(image.brokers_below(BASE_LEVEL)):
            raise UsageError(
                f"lost broker {min(outdated)} last ran a release without feature level {BASE_LEVEL}, so the survivors "
                f"would wait for it; recover with FlyQ {LAST_LOW_LEVEL_RELEASE}, decommission or replace it, "
                "and then upgrade"
            )
        log = offline.describe(fs, raft_dir, meta.cluster_id)
        if log.superseded:
            raise UsageError(f"the cluster has continued without the metadata in {data_dir}; use another survivor")
        check_metadata_current(fs, data_dir, log.last_index)
        end = log.last_term, log.last_index
        if not dry_run:
            # Two survivors that are both recovered by mistake must not continue with the same epochs and ids.
            rank = sorted(image.brokers).index(survivor) + 1
            commands: list[Command] = [AbandonBrokers(sorted(lost), rank * _SKIPPED_EPOCHS)]
            # Otherwise the survivor's registration would leave each ISR to brokers that may be down or empty (M1).
            stopped = sorted(image.brokers.keys() - lost - {survivor})
            commands += [FenceBroker(broker, image.brokers[broker].incarnation) for broker in stopped]
            commands += [AllocateProducerIds(survivor, MAX_PRODUCER_IDS_PER_BLOCK)] * (rank * _SKIPPED_BLOCKS)
            offline.force_sole_voter(
                fs,
                raft_dir,
                meta.cluster_id,
                survivor,
                now_ms=SystemClock().wall_ms(),
                raise_format=lambda: raise_directory_format(fs, data_dir),
                commands=[encode_command(command) for command in commands],
            )
    kept = others - lost - (image.fenced & image.roster.draining)  # an earlier run has abandoned those
    return Recovery(survivor, *end, list(voters), sorted(lost), sorted(kept), list(_affected(image, lost)))


def check_metadata_current(fs: FileSystem, data_dir: str, last_index: int) -> None:
    """Raise `UsageError` if the Raft log is older than the partitions. The recovery's entries could hide that (B1)."""
    if last_index < read_metadata_index(fs, data_dir) and not fs.exists(path := f"{data_dir}/{ACCEPT_OLDER_FILE}"):
        raise UsageError(
            f"the metadata in {data_dir} is older than its partitions, so it could delete records; use another "
            f"survivor or, if there is none, copy the directory and then create the empty file {path}"
        )


async def running_brokers(fs: FileSystem, data_dir: str) -> list[int]:
    """Return the other brokers whose Raft port accepts a connection. `recover_cluster` must accept the directory."""
    with translate_os_errors("reading the metadata", data_dir):
        meta = read_directory_meta(fs, data_dir)
        assert meta is not None
        brokers = stored_image(fs, f"{data_dir}/raft", meta.cluster_id).brokers
    others = [key for key in sorted(brokers) if key != meta.broker_id and "raft" in brokers[key].endpoints]
    listening = await asyncio.gather(*(_is_listening(brokers[key].endpoints["raft"]) for key in others))
    return list(itertools.compress(others, listening))


async def _is_listening(endpoint: Endpoint) -> bool:
    try:
        async with asyncio.timeout(_CONNECT_SECONDS):
            _, writer = await asyncio.open_connection(endpoint.host, endpoint.port)
    except OSError:
        return False
    writer.transport.abort()
    return True


def _affected(image: MetadataImage, lost: set[int]) -> Iterator[AffectedPartition]:
    for name in image.topics:
        for state in image.topics_by_name[name].partitions:
            kept = [broker for broker in state.replicas if broker not in lost]
            if len(kept) == len(state.replicas):
                continue
            outlook: Outlook = "complete"
            if lost.issuperset(state.isr + state.elr):
                outlook = "lost" if not kept else "behind" if len(kept) == 1 else "undecided"
            yield AffectedPartition(name, state.partition, kept, outlook)
