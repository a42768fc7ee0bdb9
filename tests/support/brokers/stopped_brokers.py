"""Directories of stopped brokers, and interruptions of the commands that convert them."""

from __future__ import annotations

import datetime
import itertools
import os
from collections.abc import Callable
from pathlib import Path

import pytest

from flyq.app.offline.new_cluster import make_plan, write_cluster
from flyq.host import os_filesystem
from flyq.metadata.commands.commands import AddBroker, encode_command
from flyq.model.errors import StorageFailed, StorageFull
from flyq.model.feature_levels import HIGHEST_LEVEL
from flyq.raft.journal_format import KIND_COMMAND, Entry
from flyq.raft.machine_types import AppendGroup, StoreTerm
from flyq.raft.store.member_store import MemberStore
from flyq.raft.store.store import StandaloneStore, mark_standalone
from flyq.storage.datadir.directory import write_directory_meta
from tests.support.metadata.cluster import MetadataCluster

FS = os_filesystem.OsFileSystem()
NOW = datetime.datetime.now(datetime.UTC)


class Interrupted(BaseException):
    pass


def address(broker: int) -> str:
    return f"{broker}@127.0.0.1:{broker}001:{broker}002:{broker}003"


def stopped_cluster(
    root: Path,
    voters: int,
    *,
    standalone: bool = False,
    observer: bool = False,
    prepare: Callable[[MetadataCluster], object] = id,
) -> None:
    """Write the directories of brokers that have run: a snapshot, and one more topic in the journal.

    `prepare` may add to the metadata.
    """
    ids, metadata = list(range(1, voters + 1)), MetadataCluster.at_level(HIGHEST_LEVEL, voters)
    if standalone:
        (root / "1/data").mkdir(parents=True)
        (root / "1/flyq.toml").write_text('[broker]\ndata_dir = "data"\n[log]\nretention_ms = "30d"\n')
        mark_standalone(FS, f"{root}/1/data")
    else:
        write_cluster(FS, str(root), make_plan([*map(address, ids)], "c", security=False, peer_tls=not observer), NOW)
    if observer:
        metadata.do(AddBroker(4))
        metadata.register(4)
        MemberStore(FS, f"{root}/4/data/raft", "c", 4).initialise()
        text = (root / "1/flyq.toml").read_text().replace("= 1", "= 4")
        (root / "4/flyq.toml").write_text(text.replace("[cluster]", '[cluster]\nobserver = "4@127.0.0.1:4002:4003"'))
        ids.append(4)
    prepare(metadata)
    snapshot = metadata.index, 1, metadata.machine.snapshot()
    metadata.create()
    entries = tuple(Entry(at, 1, KIND_COMMAND, encode_command(each)) for at, each in enumerate(metadata.proposed, 1))
    for broker in ids:
        write_directory_meta(FS, f"{root}/{broker}/data", "c", broker)
        store = (StandaloneStore if standalone else MemberStore)(FS, f"{root}/{broker}/data/raft", "c", broker)
        if standalone:
            store.load(create=True)
        else:
            store.load_member()
            store.execute(StoreTerm(1, 0, 1, 1))
        store.execute(AppendGroup(2, 0, entries))
        store.save_snapshot(*snapshot)
        store.close()


def contents(root: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in root.rglob("*") if path.is_file() and "lock" not in path.name}


def run_until(step: int, command: Callable[[], object], error: BaseException | None = None) -> bool:
    """Fail from one flush, rename or deletion on, by default as a kill would. Return whether the command finished."""
    count = itertools.count()

    def interrupting(function):
        def call(*arguments, **options):
            if next(count) >= step:
                raise error or Interrupted
            return function(*arguments, **options)

        return call

    with pytest.MonkeyPatch.context() as patch:
        for owner, name in ((os_filesystem, "_flush"), (os, "rename"), (os, "replace"), (os, "unlink")):
            patch.setattr(owner, name, interrupting(getattr(owner, name)))
        try:
            command()
        except (Interrupted, StorageFull, StorageFailed):
            return False
    return True
