"""U15: local records are not evicted while they may be the only copy."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from flyq.model.messages.remote import BEYOND_END, MISSING, RemoteFault
from flyq.model.remote_log import RemoteLog, RemoteObject
from flyq.replica.maintenance.remote_verification import Verifier, _Verified

LOG = RemoteLog("prefix", 10, 100, opened_in_epoch=1)
EPOCH, LOCAL_START = 5, 40


def row(base, end):
    return RemoteObject._make([1] * len(RemoteObject._fields))._replace(base=base, end=end)


def limit(*, log=LOG, outage=False, disk_low=False, read_damage=(), has_reader=True, prefix=LOG.prefix, **state):
    """`state` changes a leader that has compared its log in this epoch and found nothing."""
    reader = Mock(damaged_rows=lambda _: read_damage) if has_reader else None
    verifier = Verifier(Mock(problem="down" if outage else ""), reader, Mock(), Mock(), Mock())
    if prefix:
        verified = verifier._logs["partition"] = _Verified(prefix)
        verified.compared_in_epoch, verified.failures = state.get("compared", EPOCH), state.get("failures", 0)
        verified.findings.listed, verified.findings.damaged = state.get("listed", []), state.get("damaged", set())
    partition = SimpleNamespace(id="partition", remote_log=log, leader_epoch=EPOCH, local_start_offset=LOCAL_START)
    return verifier.eviction_limit(partition, disk_low)


@pytest.mark.parametrize(
    "state",
    [
        {},
        {"log": None},
        {"has_reader": False},
        {"outage": True, "disk_low": True, "compared": -1},
        {"compared": -1, "failures": 3},
        {"log": RemoteLog("prefix", 10, 100, opened_in_epoch=EPOCH), "prefix": None},
        {"listed": [RemoteFault(BEYOND_END, 100, 120, 1, "name")]},
        {"listed": [RemoteFault(MISSING, 20, LOCAL_START, 1, "name")]},
    ],
)
def test_eviction_is_free(state):
    assert limit(**state) is None


@pytest.mark.parametrize(
    "state", [{"outage": True}, {"compared": EPOCH - 1, "failures": 2}, {"prefix": None}, {"prefix": "earlier log"}]
)
def test_nothing_is_evicted_while_the_store_is_unchecked(state):
    assert limit(**state) == LOG.start


@pytest.mark.parametrize(
    "state",
    [
        {"listed": [RemoteFault(MISSING, 50, 60, 1, "name"), RemoteFault(MISSING, 70, 80, 1, "name")]},
        {"damaged": {row(50, 60)}},
        {"read_damage": [row(50, 60)]},
    ],
)
@pytest.mark.parametrize("disk_low", [False, True])
def test_eviction_stops_at_the_first_lost_object(state, disk_low):
    assert limit(disk_low=disk_low, **state) == 50
