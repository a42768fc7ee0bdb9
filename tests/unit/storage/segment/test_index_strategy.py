"""The entries that built-in index strategies choose, and the handling of a missing or failing strategy."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from flyq.model.errors import InvalidConfig
from flyq.model.settings.topic_config import TopicConfig
from flyq.storage.segment.index_strategy import (
    INDEX_STRATEGIES,
    MAX_SCAN_BYTES,
    Candidate,
    Wants,
    index_strategy_or_default,
    resolve_index_strategy,
)
from tests.unit.storage.log_helpers import check_dense, config, fill, new_log, reopen

START = Candidate(0, 0, -1, 0, 0, -1)


def chosen(settings: TopicConfig, partition: int = 0, **at: int) -> bool:
    return resolve_index_strategy(settings, partition)[1](START._replace(**at))


def test_strategy_names() -> None:
    built_in = {"per-batch", "sparse-bytes", "sparse-records", "sparse-time"}
    assert built_in <= set(INDEX_STRATEGIES.names())
    with pytest.raises(InvalidConfig, match="did you mean 'per-batch'"):
        resolve_index_strategy(config(index_strategy="per-bach"), 0)


def test_sparse_bytes() -> None:
    settings = config(index_interval_bytes=100)
    assert resolve_index_strategy(settings, 0)[0] == "sparse-bytes:100"
    assert [chosen(settings, position=p, last_position=50) for p in (50, 149, 150)] == [False, False, True]


def test_sparse_records() -> None:
    settings = config(index_strategy="sparse-records", index_interval_records=10)
    assert resolve_index_strategy(settings, 0)[0] == "sparse-records:10"
    assert [chosen(settings, relative=r, last_relative=5) for r in (5, 14, 15)] == [False, False, True]
    assert chosen(settings, position=MAX_SCAN_BYTES), "large records are not scanned by the hundred"


def test_sparse_time() -> None:
    settings = config(index_strategy="sparse-time", index_interval_ms=10)
    assert resolve_index_strategy(settings, 0)[0] == "sparse-time:10"
    assert [chosen(settings, newest=t, last_newest=1000) for t in (900, 1009, 1010)] == [False, False, True]
    assert not chosen(settings), "the first batch needs no entry"
    assert chosen(settings, position=MAX_SCAN_BYTES, newest=900, last_newest=1000), "times that do not rise"


def test_a_partition_may_have_its_own() -> None:
    settings = config(index_strategy="sparse-time", index_strategy_partitions="1=per-batch,4=sparse-bytes")
    tags = [resolve_index_strategy(settings, partition)[0] for partition in range(5)]
    assert tags == ["sparse-time:1000", "per-batch", "sparse-time:1000", "sparse-time:1000", "sparse-bytes:256"]


def test_a_log_does_without_a_strategy_that_is_not_installed(tmp_path: Path, caplog: Any) -> None:
    log = new_log(tmp_path, config())
    fill(log, 200)
    again = reopen(log, settings=config(index_strategy="gone"))
    check_dense(again)
    fill(again, 200)
    again.roll()
    check_dense(again)
    assert {segment.index_tag for segment in again.describe().segments} == {"sparse-bytes:256"}
    assert "there is no index-strategy 'gone'" in caplog.text


class Failing:
    """A plug-in that works until it does not."""

    def __init__(self) -> None:
        self.left = 40

    def tag(self, config: TopicConfig) -> str:
        return "failing"

    def wants(self, config: TopicConfig) -> Wants:
        def choose(at: Candidate) -> bool:
            self.left -= 1
            if self.left < 0:
                raise ZeroDivisionError("a mistake")
            return True

        return choose


def test_a_strategy_that_fails_costs_no_append(tmp_path: Path, caplog: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(INDEX_STRATEGIES._known, "failing", Failing())
    log = new_log(tmp_path, config(segment_bytes=100_000, index_strategy="failing"))
    fill(log, 200)
    check_dense(log)
    assert log.describe().index_entries > 41, "from then on as sparse-bytes"
    assert caplog.text.count("index strategy 'failing' failed: ZeroDivisionError('a mistake')") == 1
    check_dense(reopen(log))


def test_a_strategy_that_cannot_begin(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class Broken(Failing):
        def wants(self, config: TopicConfig) -> Wants:
            raise KeyError("no such setting")

    monkeypatch.setitem(INDEX_STRATEGIES._known, "broken", Broken())
    with pytest.raises(InvalidConfig, match=r"'broken' failed: KeyError"):
        resolve_index_strategy(config(index_strategy="broken"), 0)
    assert index_strategy_or_default(config(index_strategy="broken"), 0)[0] == "sparse-bytes:256"
