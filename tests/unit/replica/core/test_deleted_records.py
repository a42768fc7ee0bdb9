"""A leader adopts a follower's higher log start offset, but only if it has the batch that was deleted (L16)."""

from __future__ import annotations

import pytest

from flyq.metadata.commands.commands import RegisterBroker
from flyq.metadata.image.persistent_map import PersistentMap
from flyq.metadata.image.remote_image import RemoteImage
from flyq.model.feature_levels import HIGHEST_LEVEL
from flyq.model.remote_log import RemoteLog
from flyq.records.builder import hole_batch
from flyq.records.fingerprints import start_fingerprint
from flyq.replica.core.messages import GAP, NONE
from flyq.replica.core.steps import MoveStart
from flyq.storage.log.log_state import read_state
from tests.support.replica.replicas import Bench, batch

BATCHES = batch(0, 3), batch(1, 3, count=2), batch(3, 3)
DELETED = start_fingerprint(BATCHES[1], 3)


def replica(*batches):
    bench = Bench(2)
    bench.apply_state(leader=1, leader_epoch=3)
    bench.push(*batches or BATCHES, epoch=3)
    bench.run()
    return bench


def leader(*batches, restarted=False):
    bench = replica(*batches)
    if restarted:
        bench.commit(RegisterBroker(1, 2, bytes(8), {}, level=HIGHEST_LEVEL))
        bench.shared.image = bench.machine.image
    bench.replica.store.compared = not restarted
    bench.apply_state(leader=2, leader_epoch=5, isr=(2,))
    bench.run()
    return bench


@pytest.mark.parametrize("start", [2, 3])
def test_a_follower_stores_and_reports_the_fingerprint(start):
    bench = replica()
    bench.push(prev=(3, 3), epoch=3, high_watermark=4, log_start=start)
    bench.run()
    expected = start_fingerprint(BATCHES[1], start)
    assert read_state(bench.fs, bench.log.directory).start_fingerprint == expected
    bench.push(prev=(8, 3), epoch=3)
    *_, ack, rejection = bench.acks()
    assert rejection.code == GAP
    assert {(each.log_start, each.start_fingerprint) for each in (ack, rejection)} == {(start, expected)}


def test_a_damaged_batch_is_deleted_without_a_fingerprint():
    bench = replica()
    bench.fs.flip_bit(f"{bench.log.directory}/{0:020}.log", len(BATCHES[0]) + 62)
    bench.log.advance_log_start(3)
    assert bench.log.fingerprinted_start == (3, NONE)


@pytest.mark.parametrize("fields", [{"hint": DELETED}, {"code": GAP, "hint": 3, "flushed": DELETED}])
def test_a_leader_adopts_the_start_before_the_follower_joins(fields):
    bench = leader()
    bench.ack(1, 4, log_start=3, **fields)
    assert not bench.out.isr_proposals
    bench.run()
    assert bench.log.fingerprinted_start == (3, DELETED)
    bench.ack(1, 4, log_start=3, hint=DELETED)
    assert bench.out.isr_proposals


def test_a_restarted_leader_adopts_the_start_before_it_serves():
    bench = leader(restarted=True)
    bench.ack(3, 4)
    bench.ack(1, 4, log_start=3, hint=DELETED, incarnation=2)
    assert not bench.replica.leader.serving
    bench.run()
    assert bench.replica.leader.serving and bench.log.log_start_offset == 3


@pytest.mark.parametrize(
    "fields",
    [
        {"log_start": 3},
        {"log_start": 2, "hint": DELETED},
        {"log_start": 4, "hint": DELETED},
        {"log_start": 5, "hint": start_fingerprint(batch(4, 3), 5)},
        {"log_start": 3, "hint": start_fingerprint(batch(1, 4, count=2), 3)},
        {"log_start": 3, "hint": start_fingerprint(batch(1, 3, count=2, value=b"w"), 3)},
        {"log_start": 3, "hint": DELETED, "incarnation": 2},
        {"log_start": 3, "hint": DELETED, "leader_epoch": 4},
    ],
    ids=["no fingerprint", "lower", "higher", "past the end", "other epoch", "other records", "incarnation", "stale"],
)
def test_a_leader_deletes_nothing_without_proof(fields):
    bench = leader()
    bench.ack(1, 4, **fields)
    bench.run()
    bench.ack(1, 4, **fields)
    assert not any(isinstance(step, MoveStart) for step in bench.run())
    assert bench.log.log_start_offset == 0


@pytest.mark.parametrize(("uploaded", "start"), [(1, 0), (3, 3)])
def test_a_tiered_leader_keeps_the_records_that_are_not_uploaded(uploaded, start):
    bench = leader()
    logs, image = PersistentMap([(bench.replica.id, RemoteLog("p", 0, uploaded))]), bench.shared.image
    bench.shared.image = image.with_remote(image.index, RemoteImage("a" * 32, logs))
    bench.ack(1, 4, log_start=3, hint=DELETED)
    bench.run()
    assert bench.log.log_start_offset == start


def test_a_compacted_batch_is_no_proof():
    hole = hole_batch(1, 2, 3)
    bench = leader(BATCHES[0], hole, BATCHES[2])
    assert start_fingerprint(hole, 3) == NONE
    bench.ack(1, 4, log_start=3, hint=DELETED)
    bench.run()
    assert bench.log.log_start_offset == 0


def test_a_wrong_report_does_not_hide_a_lower_one():
    bench = leader()
    bench.ack(3, 4, log_start=4, hint=DELETED)
    bench.ack(1, 4, log_start=3, hint=DELETED)
    bench.run()
    assert bench.log.log_start_offset == 3


def test_a_full_disk_postpones_the_adoption_but_not_the_join():
    bench = leader()
    bench.fs.limit_space(0)
    bench.ack(1, 4, log_start=3, hint=DELETED)
    bench.run()
    bench.advance(0.5)
    assert bench.log.log_start_offset == 0 and bench.out.isr_proposals
    bench.fs.heal()
    bench.advance(0.5)
    bench.run()
    assert bench.log.log_start_offset == 3
