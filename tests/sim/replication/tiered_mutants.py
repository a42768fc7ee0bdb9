"""Mutation tests of tiered storage: disable one rule at a time, and check that the simulation detects it.

    python -m tests.sim.replication.tiered_mutants --seeds 500 --first 0 [--only NAME]

Prints the seed that caught each mutant and the violation. Exits with 1 if a mutant survives.
"""

from __future__ import annotations

import logging
import sys
from functools import partial

from flyq.metadata.controller import remote_logs
from flyq.remote import checked_store, eviction, planner, upload
from flyq.replica.core.leader import Leader
from flyq.replica.tiering.leader import TieredLeader
from tests.sim.mutant_runner import Detection, run_mutants, search
from tests.sim.replication.run import STEPS
from tests.sim.replication.tiered import run_tiered
from tests.support.mutation import Edit, FunctionEdit

MUTANTS: dict[str, Edit | FunctionEdit] = {
    "u2_opens_at_offset_0": Edit(TieredLeader, "_opening", "random_id, start, index,", "random_id, 0, index,"),
    "u3_uploads_uncommitted_batches": FunctionEdit(upload.read_object, "upload.stable)", "log_end)"),
    "u5_objects_need_not_continue": FunctionEdit(remote_logs.add_object, "row.base != log.end", "False"),
    "u5_deposed_leaders_record": FunctionEdit(
        remote_logs._led_partition, " or state.leader_epoch != command.leader_epoch", ""
    ),
    "u6_evicts_a_part_of_an_object": FunctionEdit(
        eviction.decide_eviction, "offset = row.end", "offset = min(row.end, target)"
    ),
    "u7_counts_uploaded_bytes_twice": FunctionEdit(
        planner.retention_start, " if segment.base_offset >= remote.end", ""
    ),
    "u7_start_can_fall": FunctionEdit(remote_logs.raise_start, "command.start <= log.start", "False"),
    "u9_removes_the_object_of_the_start": FunctionEdit(
        checked_store.deleted_objects, "end <= start", "end <= start + 9"
    ),
    "u12_a_shorter_log_serves": FunctionEdit(
        planner.would_reuse_offsets, "    if log.log_end_offset < remote.end or", "    return False\n    if"
    ),
    "u12_another_epoch_serves": FunctionEdit(planner.would_reuse_offsets, "epoch >= 0 and", "False and"),
    "u12_producers_continue": Edit(Leader, "admit", "remote.skipped_to:", "False:"),
    "u12_a_stale_tail_is_uploaded": FunctionEdit(planner.stale_tail_end, "if epoch < 0 or", "if True or"),
    "u15_evicts_more_than_was_confirmed": Edit(
        TieredLeader, "evict", "min(due.offset, confirmed.offset)", "due.offset"
    ),
    "u15_evicts_unconfirmed_objects": FunctionEdit(eviction.decide_eviction, "offset, rows)", "offset)"),
    "u18_nothing_is_repaired": Edit(TieredLeader, "next_repair", "if row is None or", "if True or"),
    "u18_local_objects_are_given_up": Edit(TieredLeader, "_can_rebuild", "row.end > max", "row.base > max"),
    "u18_other_batches_replace_an_object": FunctionEdit(
        upload.rebuild_object, "    if last_epoch !=", "    return rebuilt\n    if last_epoch !="
    ),
}


def hunt(name: str, first: int, seeds: int, steps: int = STEPS) -> Detection | None:
    return search(MUTANTS[name].applied, partial(run_tiered, steps=steps), first, seeds)


if __name__ == "__main__":
    logging.disable(logging.WARNING)  # full disks are expected
    sys.exit(run_mutants("Mutation tests of tiered storage", MUTANTS, hunt, first=0, seeds=1000, steps=STEPS))
