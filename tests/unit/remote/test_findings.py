"""The faults of a remote log, as they are reported (U14)."""

import pytest

from flyq.model.messages.remote import BEYOND_END, DAMAGED, MISSING, RemoteFault
from flyq.model.remote_log import RemoteLog, RemoteObject
from flyq.remote.findings import FaultList, Findings, describe


def row(base, end):
    return RemoteObject(base, end, 0, 0, 100, 10, 1)


def ranges(faults):
    return [(fault.from_offset, fault.to_offset, fault.objects) for fault in faults]


def test_adjacent_and_enclosed_objects_share_a_fault():
    faults = FaultList(BEYOND_END, "p")
    for base, end in ((0, 10), (10, 30), (15, 20), (40, 50)):
        faults.add(row(base, end))
    assert ranges(faults) == [(0, 30, 3), (40, 50, 1)]


@pytest.mark.parametrize(
    ("kind", "base", "is_lost"),
    [(MISSING, 0, False), (MISSING, 10, True), (DAMAGED, 10, True), (MISSING, 20, False), (BEYOND_END, 10, False)],
)
def test_only_an_object_within_a_missing_or_damaged_range_is_lost(kind, base, is_lost):
    findings = Findings("p")
    findings.listed = [RemoteFault(kind, 10, 20, 1, "p/object")]
    assert findings.is_listed_as_lost(row(base, base + 10)) == is_lost


@pytest.fixture
def findings():
    findings = Findings("p")
    findings.damaged = {row(0, 10), row(10, 20)}
    return findings


def test_deleted_offsets_have_no_faults(findings):
    assert ranges(findings.faults(RemoteLog("p", 15, 20), "url")) == [(15, 20, 1)]
    assert findings.faults(RemoteLog("p", 20, 20), "url") == []


@pytest.mark.parametrize("log", [None, RemoteLog("newer", 0, 20)])
def test_the_faults_of_a_retired_log_are_not_reported(findings, log):
    assert findings.faults(log, "url") == []


def test_each_kind_that_occurs_gets_a_sentence():
    faults = [RemoteFault(MISSING, 0, 10, 2, "first"), RemoteFault(BEYOND_END, 50, 60, 1, "last")]
    assert describe("t-0", faults, [MISSING, DAMAGED]) == [
        "2 object(s) of t-0 are missing from the remote store: offsets 0 to 9, starting with first"
    ]
