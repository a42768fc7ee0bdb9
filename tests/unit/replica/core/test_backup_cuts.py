"""The cuts for which a leader's log can be exported (T12)."""

from __future__ import annotations

from types import SimpleNamespace as Fake

import pytest

from flyq.model.errors import NotReady
from flyq.replica.core.backup_cuts import BackupCuts


def elected_at(index: int, *, ids: tuple[bytes, ...] = (b"id",), unwritten: tuple[int, ...] = ()):
    image = Fake(index=index, transactions=Fake(ids=ids), remote_log=lambda partition: None)
    markers = Fake(unwritten=[Fake(decision=Fake(index=decided)) for decided in unwritten])
    return image, BackupCuts(Fake(image=image), Fake(name="t-0", id="1/0", log=Fake(has_transactions=False)), markers)


def test_only_markers_up_to_the_cut_delay_an_export():
    _, cuts = elected_at(10, unwritten=(8,))
    cuts.check_marked(7)
    with pytest.raises(NotReady, match="lacks a transaction marker"):
        cuts.check_marked(8)
    with pytest.raises(NotReady, match="has not applied"):
        cuts.check_marked(11)


def test_election_and_compaction_raise_the_lowest_cut():
    image, cuts = elected_at(10)
    image.index = 20
    assert cuts.lowest_cut(0) == 10
    cuts.compacting(100)
    image.index = 30
    assert [cuts.lowest_cut(offset) for offset in (99, 100)] == [20, 10]
    cuts.compacting(50)
    assert cuts.lowest_cut(99) == 30


def test_any_cut_is_valid_without_transactions():
    _, cuts = elected_at(10, ids=())
    cuts.compacting(100)
    assert cuts.lowest_cut(0) == 0
