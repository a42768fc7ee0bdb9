"""The transaction checker accepts correct histories and detects each kind of anomaly. No cluster is needed."""

from collections import Counter

import pytest

from tests.chaos.transactions.check import Attempt, History, Read, Write, check
from tests.chaos.transactions.journal import OUTPUT, STATE, Journal, read_journal, writes_of


def attempt(name, offsets, outcome="committed"):
    inputs = [(0, offset) for offset in offsets]
    return Attempt(name, "g", inputs, writes_of(name, "g", inputs, aborts=outcome == "aborted"), outcome)


def stored(*attempts):
    ends, reads = Counter(), []
    for write in (write for each in attempts for write in each.writes):
        reads.append(Read(ends[write[:2]], write))
        ends[write[:2]] += 2  # Markers leave gaps.
    return reads


FIRST = attempt("first", [0, 1, 2, 3])
ABORTED = attempt("aborted", [4, 5], "aborted")
KILLED = attempt("killed", [4, 5], "unknown")
UNKNOWN = attempt("unknown", [4, 5], "unknown")
LAST = attempt("last", [6])
LOG = stored(FIRST, UNKNOWN, LAST)


def kinds(final=LOG, reader=None, committed=7, end=7, **others):
    attempts, readers = [FIRST, ABORTED, KILLED, UNKNOWN, LAST], {"r": final if reader is None else reader}
    return set(check(History(attempts, readers, final, {0: end}, {"g": {0: committed}}, **others)))


def without(*writes):
    return [read for read in LOG if read.write not in writes]


COMPACTED = [*{read.write.key or read: read for read in LOG}.values()]
COMPACTED.sort(key=LOG.index)


@pytest.mark.parametrize("final", [LOG, COMPACTED])
@pytest.mark.parametrize("reader", [LOG, COMPACTED])
def test_a_correct_history_is_accepted_with_or_without_compaction(final, reader):
    assert len(COMPACTED) == len(LOG) - 5
    assert kinds(final, reader) == set()


def test_an_unknown_outcome_may_be_either():
    assert kinds(stored(FIRST, KILLED, LAST)) == kinds(stored(FIRST, UNKNOWN, LAST)) == set()


ANOMALIES = {
    "a commit without records or offset": ({"final": stored(FIRST, UNKNOWN), "committed": 6, "end": 6}, "lost-write"),
    "a record that was read is gone": (
        {"reader": [*LOG, Read(99, KILLED.writes[0])]},
        "lost-write",
    ),
    "an aborted record during the faults": ({"reader": [*LOG, Read(99, ABORTED.writes[0])]}, "aborted-read"),
    "an aborted transaction at the end": ({"final": stored(FIRST, ABORTED, LAST)}, "aborted-read"),
    "part of a committed transaction": ({"final": without(FIRST.writes[0])}, "torn-transaction"),
    "part of an unknown transaction": ({"final": without(UNKNOWN.writes[1])}, "torn-transaction"),
    "compaction removed a key's newest record": ({"final": without(FIRST.writes[-1])}, "torn-transaction"),
    "a record stored twice": ({"final": [*LOG, Read(99, LAST.writes[0])]}, "duplicate"),
    "a record delivered twice": ({"reader": [*LOG, LOG[-1]]}, "duplicate"),
    "an input processed twice": ({"final": stored(FIRST, KILLED, UNKNOWN, LAST)}, "duplicate"),
    "an offset without records": ({"final": stored(FIRST, LAST)}, "offset-without-records"),
    "records without their offset": ({"committed": 6, "end": 6}, "records-without-offset"),
    "transactions out of order": ({"final": stored(UNKNOWN, FIRST, LAST)}, "reordered"),
    "a reader goes back": ({"reader": [LOG[3], *LOG[:3], *LOG[4:]]}, "reordered"),
    "a reader skips a record": ({"reader": LOG[1:]}, "skipped-record"),
    "a reader skips a key's newest record": ({"reader": without(FIRST.writes[-1])}, "skipped-record"),
    "a record that nobody sent": ({"final": [*LOG, Read(99, Write(OUTPUT, 0, None, "?"))]}, "unexpected-record"),
    "a reader stops": ({"reader": LOG[:-1]}, "stuck-reader"),
    "a group stops": ({"end": 8}, "stuck-group"),
    "a transaction stays open": ({"active": ["w (open)"]}, "stuck-transaction"),
    "a marker is missing": ({"unstable": [(STATE, 0)]}, "stuck-transaction"),
}


@pytest.mark.parametrize("name", ANOMALIES)
def test_each_anomaly_is_reported_as_its_kind_only(name):
    changes, kind = ANOMALIES[name]
    assert kinds(**changes) == {kind}


def test_the_newest_record_of_a_key_does_not_depend_on_other_input_partitions():
    inputs = {"old": [(0, 0), (1, 0), (1, 1), (1, 2)], "new": [(0, 1)]}
    old, new = (Attempt(n, "g", i, writes_of(n, "g", i, aborts=False), "committed") for n, i in inputs.items())
    final = [read for read in stored(old, new) if read.write != old.writes[2]]
    assert check(History([old, new], {}, final, {0: 2, 1: 3}, {"g": {0: 2, 1: 3}})) == {}


def test_readers_must_agree_on_each_offset():
    assert "inconsistent-offset" in kinds(reader=stored(FIRST, KILLED, LAST))


def test_an_attempt_that_aborts_would_replace_a_committed_key():
    assert ABORTED.writes[-1].key == FIRST.writes[-1].key != UNKNOWN.writes[-1].key


def test_a_killed_worker_leaves_an_unknown_outcome(tmp_path):
    path = tmp_path / "worker.jsonl"
    journal = Journal(path, "g")
    first, second, third = (journal.begin([(0, offset)], aborts=offset == 1) for offset in range(3))
    journal.end(first, "committed")
    journal.end(third, "committed")
    path.write_bytes(path.read_bytes()[:-3])
    assert read_journal(path) == [first._replace(outcome="committed"), second, third]
    assert (second.outcome, third.outcome) == ("aborted", "unknown")
