"""Which parts of overlapping objects make up a partition (U17)."""

import pytest

from flyq.backup.from_store.chain import Batch, Span, chain, one_history, uncovered


def batch(base, end, epoch=0, *, is_hole=False):
    return Batch(base, end, epoch, 0, False, is_hole)


def history_of(objects, history):
    def read(name, base, end):
        return [it for it in objects[name] if it.end > base and it.base < end]

    spans = [Span(batches[0].base, batches[-1].end, name) for name, batches in objects.items()]
    return one_history("t-0", spans, read, history)


def test_a_chain_has_the_fewest_pieces_and_no_overlap():
    spans = [Span(0, 4, "a"), Span(1, 3, "inside"), Span(2, 6, "shorter"), Span(3, 9, "b"), Span(11, 12, "c")]
    assert chain(spans) == [Span(0, 4, "a"), Span(4, 9, "b"), Span(11, 12, "c")]


@pytest.mark.parametrize(
    ("base", "end", "expected"),
    [(0, 1, []), (4, 6, [(4, 6)]), (1, 11, [(2, 10)]), (11, 15, [(12, 15)]), (0, 15, [(2, 10), (12, 15)])],
)
def test_only_the_requested_offsets_count_as_uncovered(base, end, expected):
    assert list(uncovered([Span(0, 2, "a"), Span(10, 12, "b")], base, end)) == expected


def test_histories_diverge_no_earlier_than_their_objects_overlap():
    _, [warning] = history_of({"old": [batch(0, 5)], "new": [batch(3, 6, 9)]}, "older")
    assert "from offset 3:" in warning


def test_records_differ_from_a_hole():
    objects = {"old": [batch(0, 1), batch(1, 2)], "new": [batch(0, 1), batch(1, 3, 9, is_hole=True)]}
    spans, _ = history_of(objects, "newer")
    assert spans == [Span(0, 1, "old"), Span(0, 3, "new")]


def test_the_older_history_keeps_the_shared_records_of_a_newer_object():
    objects = {"old": [batch(2, 3), batch(3, 5)], "new": [batch(0, 2), batch(2, 3), batch(3, 6, 9)]}
    spans, _ = history_of(objects, "older")
    assert spans == [Span(0, 3, "new"), Span(2, 5, "old")]
