"""Mutation tests: disable one transaction rule at a time, and check that the oracle detects it.

    python -m tests.sim.transactions.mutants --seeds 1000 --first 100000 [--only TEXT]

Prints the seed that caught each mutant and the violation. A crash is not a detection. Exits with 1 if any survives.

Where production code checks a rule twice, the mutant removes both checks. Two mutants edit the simulation's `Service`,
because the production code for that part of T1 is in asyncio handlers.
"""

from __future__ import annotations

import logging
import re
import sys
import traceback
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

from flyq.backup.restoring.cut import PartitionCut
from flyq.broker.services.admin import export
from flyq.broker.transactions import decisions
from flyq.broker.transactions.timeouts import TransactionTimeouts
from flyq.metadata.controller import transaction_offsets, transaction_topics, transactions
from flyq.metadata.controller.transaction_draft import TransactionsDraft
from flyq.metadata.image.transaction_image import TransactionsImage
from flyq.records.isolation import visibility
from flyq.replica.core import admission, lost_markers
from flyq.replica.core.backup_cuts import BackupCuts
from flyq.replica.core.leader import Leader
from flyq.replica.core.markers import Markers
from flyq.storage.compaction.cleaner import CompactionPass
from flyq.storage.compaction.record_filter import CompactionFilter
from flyq.storage.log.compaction import LogCompaction
from flyq.storage.log.log import Log
from flyq.storage.log.producer_state import ProducerStateManager
from flyq.storage.log.transactions import TransactionLoader
from tests.sim.mutant_runner import Detection, run_mutants, search
from tests.sim.transactions.attempts import Violation
from tests.sim.transactions.run import STEPS, run_seed
from tests.sim.transactions.service import Service
from tests.sim.transactions.workers import NATIVE, ORIGINAL, VERSION_2
from tests.support.mutation import FunctionEdit as Edit


class Mutant(NamedTuple):
    """Source edits, and the arguments of `run_seed` with which they matter. A name starts with the broken rule."""

    edits: list[Edit]
    protocol: str | None = None
    compact: bool = False
    trap: str | None = None
    backups: bool = False


_APPEND_IS_UNCHECKED = Edit(
    admission.check_admitted, "if not transactions.admits(", "if False and transactions.admits("
)
_END_FROM_THE_IMAGE = """state = node.image.transactions.get(getattr(request, "transactional_id", b""))
        if attempt and state and not state.opened and state.ending_of(request.producer_id, request.producer_epoch):
            return messages.TransactionResponse(state.producer_id, state.producer_epoch)
        operation = self._operation("""

MUTANTS = {
    "t1_seen_is_not_checked": Mutant(
        [Edit(transactions._check_seen, "stamp > seen", "False")], ORIGINAL, trap="late_requests"
    ),
    "t1_aborts_do_not_stamp_offsets": Mutant(
        [Edit(TransactionsDraft.decide, "self.index if stamps_offsets else", "")], ORIGINAL, trap="late_requests"
    ),
    "t1_aborts_ignore_announced_offsets": Mutant(
        [Edit(transactions._end, "state.offsets_stamp >= operation.announced", "True")], ORIGINAL, trap="late_offsets"
    ),
    "t1_aborts_overlook_retried_offsets": Mutant(
        [Edit(Service.handle, "if connection.retries", "if False")], ORIGINAL, trap="late_offsets"
    ),
    "t1_seen_is_taken_on_arrival": Mutant(
        [Edit(Service.handle, "request, connection.seen,", "request, self.node.image.index,")],
        ORIGINAL,
        trap="late_requests",
    ),
    "t1_end_is_answered_from_the_image": Mutant(
        [Edit(Service._handle, "operation = self._operation(", _END_FROM_THE_IMAGE)], ORIGINAL
    ),
    "t2_init_leaves_the_transaction_open": Mutant(
        [Edit(transactions._init, 'state = draft.decide(state, "init" if is_new else "bump")', "pass")], ORIGINAL
    ),
    "t2_timeouts_keep_the_epoch": Mutant(
        [Edit(TransactionsDraft.fence, "state.producer_epoch + 1", "state.producer_epoch")], ORIGINAL
    ),
    "t2_version_2_keeps_the_epoch": Mutant([Edit(transactions._end, " + operation.version_2", "")], VERSION_2),
    "t2_a_takeover_does_not_wait": Mutant(
        [Edit(decisions.inherited_markers, "decision.index <= index", "False")], trap="takeover"
    ),
    "t2_dropped_ids_forget_their_producer": Mutant(
        [Edit(transactions._create, "not draft.may_resume(name, *previous)", "False")], trap="expired_id"
    ),
    "t2_nothing_times_out": Mutant([Edit(TransactionTimeouts.due, "if now >= deadline:", "if False:")]),
    "t3_writes_are_not_checked": Mutant(
        [Edit(admission.early_write, "state = transactions.get(", "return Verdict.ADMIT; ("), _APPEND_IS_UNCHECKED],
        ORIGINAL,
    ),
    "t3_writes_are_checked_only_on_arrival": Mutant([_APPEND_IS_UNCHECKED], VERSION_2),
    "t4_markers_only_for_open_transactions": Mutant(
        [
            Edit(
                Markers.update,
                "self.unwritten += new",
                "[self.unwritten.append(m) if m.decision.producer_id in self._store.log.open_transactions "
                "else self._report(m, now) for m in new]",
            )
        ],
        ORIGINAL,
        trap="returning_leader",
    ),
    "t4_markers_are_reported_unreplicated": Mutant(
        [Edit(Markers.committed_up_to, "if end > offset:", "if False:")], trap="returning_leader"
    ),
    "t4_reports_match_any_decision": Mutant(
        [Edit(transactions._report, "decision.index != operation.index", "False")], ORIGINAL, trap="late_report"
    ),
    "t4_reports_are_not_repeated": Mutant(
        [Edit(Markers.resend_reports, "+= starmap(self._operation, self._reports.items())", "+= []")]
    ),
    "t4_decisions_replace_unmarked_ones": Mutant(
        [
            Edit(
                TransactionsDraft.decide,
                "**state.unmarked}",
                "**state.unmarked, **dict.fromkeys(state.partitions, decision)}",
            )
        ],
        ORIGINAL,
        trap="returning_leader",
    ),
    "t4_deleted_topics_await_markers": Mutant([Edit(transaction_topics.follow_topics, "if deleted:", "if False:")]),
    "t5_writes_do_not_wait": Mutant(
        [
            Edit(admission.early_write, "partition in state.unmarked", "False"),
            Edit(TransactionsImage.admits, "partition not in state.unmarked", "True"),
        ],
        VERSION_2,
    ),
    "t5_responses_do_not_wait": Mutant([Edit(decisions.awaited_markers, "key in state.unmarked", "False")], ORIGINAL),
    "t6_any_member_adds_offsets": Mutant(
        [Edit(transaction_offsets.add_offsets, " or check_transaction_member(stored, operation, key)", "")], VERSION_2
    ),
    "t6_any_native_member_commits": Mutant(
        [Edit(transaction_offsets.commit_offsets, "_check_commits(draft, commits)", "pass")], NATIVE
    ),
    "t6_refused_offsets_do_not_stop_the_commit": Mutant(
        [
            Edit(
                transaction_offsets.commit_offsets,
                "_check_commits(draft, commits)",
                "try: _check_commits(draft, commits)\n    except Exception: return",
            )
        ],
        NATIVE,
    ),
    "t6_pending_offsets_are_ignored": Mutant(
        [Edit(TransactionsImage.pending_partitions, "self._pending.get(group, EMPTY)", "EMPTY")], VERSION_2
    ),
    "t7_open_transactions_are_stable": Mutant(
        [
            Edit(
                Log.last_stable_offset.fget,
                "self._producer_state.transactions.first_open_offset",
                "self._high_watermark",
            )
        ]
    ),
    "t7_leaders_serve_up_to_the_high_watermark": Mutant(
        [Edit(Leader.check_fetch, "log.last_stable_offset", "log.high_watermark")]
    ),
    "t8_truncation_keeps_the_state": Mutant(
        [Edit(Log._truncate, "transactions, state.", "self._producer_state.transactions, state.")],
        trap="returning_leader",
    ),
    "t8_markers_have_sequences": Mutant(
        [Edit(ProducerStateManager.appended, "header.attributes & CONTROL", "False")], ORIGINAL
    ),
    "t8_files_lose_aborts": Mutant(
        [Edit(TransactionLoader._load_file, "self._state.aborted.extend(saved.aborted)", "pass")]
    ),
    "t8_files_lose_open_transactions": Mutant([Edit(TransactionLoader._load_file, "in saved.open", "in ()")]),
    "t9_compaction_passes_open_transactions": Mutant(
        [
            Edit(LogCompaction._compactable, "last_stable_offset", "high_watermark"),
            Edit(CompactionPass._is_discarded, "raise CompactionAborted from None", "return False"),
        ],
        compact=True,
    ),
    "t9_aborted_keys_supersede": Mutant(
        [Edit(CompactionPass._map_batch, " or self._is_discarded(header)", "")], compact=True
    ),
    "t9_aborted_batches_survive": Mutant(
        [Edit(CompactionFilter._resolve, "if self._is_aborted(header):", "if False:")], compact=True
    ),
    "t9_markers_do_not_raise_the_horizon": Mutant(
        [
            Edit(
                CompactionFilter._filter_marker,
                "max(self.tombstone_horizon, header.next_offset)",
                "self.tombstone_horizon",
            )
        ],
        compact=True,
        trap="absent_follower",
    ),
    "t10_native_readers_get_aborted_batches": Mutant([Edit(visibility.with_holes, "view, is_aborted", "view, None")]),
    "t10_kafka_readers_get_aborted_batches": Mutant([Edit(visibility._for_kafka, "(view, is_aborted", "(view, None")]),
    "t10_kafka_readers_do_not_pass_aborted_batches": Mutant(
        [
            Edit(visibility._for_kafka, "copied == len(view)", "False"),
            Edit(visibility.with_control_batches, "pieces[-1]", 'b"".join(pieces)'),  # a crash is not a detection
        ]
    ),
    "t11_recovery_leaves_transactions_open": Mutant(
        [Edit(transaction_topics.follow_topics, 'draft.fence(state, "recovery")', "pass")], trap="lost_tail"
    ),
    "t11_only_unknown_transactions_are_swept": Mutant(
        [Edit(lost_markers.sweep, "if may_be_aborted:", "if False:")], trap="lost_tail"
    ),
    "t11_abort_markers_are_not_remembered": Mutant(
        [Edit(TransactionsDraft.record_marker, "commit=decision.commit", "commit=True")], trap="lost_markers"
    ),
    "t11_lost_commits_are_aborted": Mutant(
        [Edit(lost_markers.sweep, "return Sweep(commit,", "return Sweep(abort,")], trap="lost_markers"
    ),
    "t11_nothing_is_swept": Mutant([Edit(Markers.begin, "self._sweep(state)", "pass")], trap="lost_tail"),
    "t12_a_restore_obeys_every_marker": Mutant(
        [Edit(PartitionCut.scan, "decision_index(header) > self._cut", "False")], backups=True
    ),
    "t12_an_export_does_not_wait_for_markers": Mutant(
        [Edit(export.read_for_cut, "cuts.check_marked(message.cut)", "pass")], backups=True
    ),
    "t12_compaction_after_the_cut_is_ignored": Mutant(
        [Edit(BackupCuts.lowest_cut, "offset < self._compacted_below", "False")], compact=True, backups=True
    ),
}


@contextmanager
def applied(name: str) -> Iterator[None]:
    """Apply the named mutant within the block."""
    with ExitStack() as stack:
        for edit in MUTANTS[name].edits:
            stack.enter_context(edit.applied())
        yield


def is_violation(error: BaseException | None) -> bool:
    """Return whether an oracle raised the error. The replication oracle asserts, and starts with the rule's number.

    R6 does not count, because it reports a crash in the metadata machine.
    """
    if not isinstance(error, AssertionError):
        return False
    origin = Path(traceback.extract_tb(error.__traceback__)[-1].filename).parent
    is_replication_oracle = origin == Path(__file__).parents[1] / "replication" and re.match(r"[A-QS-Z]\d", str(error))
    return isinstance(error, Violation) or bool(is_replication_oracle)


def hunt(name: str, first: int, seeds: int, steps: int = STEPS) -> Detection | None:
    mutant = MUTANTS[name]

    def run(seed: int) -> None:
        run_seed(seed, steps, mutant.protocol, mutant.compact, mutant.trap, backups=mutant.backups)

    return search(partial(applied, name), run, first, seeds, is_violation=is_violation, confirm=True)


if __name__ == "__main__":
    logging.disable(logging.ERROR)  # full and failing disks are expected
    sys.exit(
        run_mutants("Mutation tests of the transaction rules", MUTANTS, hunt, first=100_000, seeds=1000, steps=STEPS)
    )
