"""The leader-epoch cache (S1)."""

from __future__ import annotations

from typing import Any

import pytest
from pytest import MonkeyPatch

from flyq.host.os_filesystem import OsFile, OsFileSystem
from flyq.model.errors import CorruptState, FencedLeaderEpoch
from flyq.storage.segment.epochs import NEEDS_REWRITE, NO_END, EpochEntry, LeaderEpochCache

ENTRIES = (EpochEntry(1, 0), EpochEntry(4, 10), EpochEntry(5, 20))


@pytest.fixture
def cache(tmp_path: Any) -> LeaderEpochCache:
    cache = LeaderEpochCache(OsFileSystem(), str(tmp_path))
    for entry in ENTRIES:
        cache.begin(*entry)
    return cache


def test_epoch_lookups(cache: LeaderEpochCache) -> None:
    assert [cache.epoch_at(offset) for offset in (0, 9, 10, 19, 20, 999)] == [1, 1, 4, 4, 5, 5]
    assert cache.span(9) == (1, 10) and cache.span(25) == (5, NO_END)
    assert [cache.epoch_start_at(offset) for offset in (5, 10, 30)] == [0, 10, 20]
    assert [cache.end_of(epoch, 33) for epoch in (0, 1, 3, 4, 5, 9)] == [
        (-1, 0), (1, 10), (1, 10), (4, 20), (5, 33), (5, 33),
    ]  # fmt: skip
    assert cache.latest == 5


def test_epochs_are_durable(cache: LeaderEpochCache, tmp_path: Any) -> None:
    assert LeaderEpochCache.load(OsFileSystem(), str(tmp_path)).entries == ENTRIES


def test_begin_refuses_older_and_replaces_empty_epochs(cache: LeaderEpochCache) -> None:
    with pytest.raises(FencedLeaderEpoch):
        cache.begin(4, 30)
    cache.begin(5, 30)
    assert cache.entries == ENTRIES
    cache.begin(7, 20)  # epoch 5 wrote nothing
    assert cache.entries == (*ENTRIES[:2], EpochEntry(7, 20))


def test_truncation(cache: LeaderEpochCache) -> None:
    assert not cache.truncate_from_end(21)
    assert cache.truncate_from_end(20) and cache.entries == ENTRIES[:2]
    assert not cache.truncate_from_start(10)  # the epoch of record 9 stays known (L10)
    assert cache.truncate_from_start(11) and cache.entries == ENTRIES[1:2]
    assert cache.truncate_from_end(0) and cache.entries == () and cache.latest == -1


@pytest.mark.parametrize("at", [0, 5, 13, 17])
def test_damage_is_found(cache: LeaderEpochCache, tmp_path: Any, at: int) -> None:
    path = tmp_path / "leader-epochs"
    data = bytearray(path.read_bytes())
    data[at] ^= 1
    path.write_bytes(data)
    with pytest.raises(CorruptState, match="leader-epochs"):
        LeaderEpochCache.load(OsFileSystem(), str(tmp_path))


def test_after_a_failed_write_the_epoch_is_unverified(cache: LeaderEpochCache, monkeypatch: MonkeyPatch) -> None:
    def full(file: OsFile) -> None:
        raise OSError(28, "full")

    monkeypatch.setattr(OsFile, "sync", full)
    with pytest.raises(OSError):
        cache.begin(6, 30)
    assert cache.latest == NEEDS_REWRITE  # the file may name 6 already: no append of 5 may follow
    monkeypatch.undo()
    cache.begin(5, 30)
    assert cache.latest == 5 and cache.entries == ENTRIES
