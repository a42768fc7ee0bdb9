"""Mutants of the rules for slow and demoted brokers, each with a scenario that must expose it:

python -m tests.sim.replication.slow_mutants
"""

from __future__ import annotations

import logging
import sys
from functools import partial
from typing import NamedTuple

from flyq.app.kubernetes import rollout
from flyq.metadata.controller.brokers import register_broker
from flyq.metadata.controller.decision import change_isr
from flyq.model.slow_broker import needs_demoted
from flyq.replica.core.isr import lasting_members, without_demoted
from flyq.replica.core.leader import Leader
from flyq.replica.core.push import Pusher
from flyq.replica.demotion.delay_comparison import DelayComparison
from flyq.replica.demotion.delay_report import DelayReporter
from flyq.replica.demotion.demoter import Demoter
from flyq.replica.demotion.detector import SlowBrokerDetector
from tests.sim.mutant_runner import Detection, run_mutants, search
from tests.sim.replication import healing, slow_brokers
from tests.support.mutation import FunctionEdit

DEMOTED, MARKED, UPDATED = "operator of 3, then power", "disk of 3, then kill", "disk of 3, with an update"


class Mutant(NamedTuple):
    scenario: str
    edit: FunctionEdit


MUTANTS = {
    "l18_demoted_followers_stay": Mutant(DEMOTED, FunctionEdit(without_demoted, "broker not in image.demoted", "True")),
    "l18_min_insync_is_ignored": Mutant(DEMOTED, FunctionEdit(needs_demoted, "max(min_insync, 2)", "2")),
    "l18_one_member_is_enough": Mutant(DEMOTED, FunctionEdit(needs_demoted, "max(min_insync, 2)", "min_insync")),
    "l18_a_dead_replica_counts": Mutant(
        DEMOTED, FunctionEdit(lasting_members, "set(isr) - image.avoided", "set(state.replicas) - image.avoided")
    ),
    "l6_demoted_members_need_not_flush": Mutant(
        DEMOTED,
        FunctionEdit(
            Pusher.acknowledged,
            "progress.acknowledged(ack.matched, min(ack.flushed, ack.matched),",
            "progress.acknowledged(ack.matched, end + 9 if sender in self._shared.image.demoted else ack.flushed,",
        ),
    ),
    "m21_demoted_leaders_stay": Mutant(DEMOTED, FunctionEdit(change_isr, "demoted=image.demoted", "demoted=()")),
    "m21_a_restart_cancels": Mutant(DEMOTED, FunctionEdit(register_broker, "previous.demoted", "False")),
    "b12_distance_counts": Mutant("distant zone", FunctionEdit(DelayReporter.report, "ROUND_TRIPS * lowest", "0")),
    "b12_demoted_followers_are_not_timed": Mutant(
        MARKED, FunctionEdit(Pusher._timed_replicas, "self._members |", "self._members -")
    ),
    "b13_brokers_are_not_compared": Mutant(
        "all disks", FunctionEdit(DelayComparison.is_late, "self.usual_delay()", "0")
    ),
    "b13_one_link_is_enough": Mutant(
        "one link", FunctionEdit(DelayComparison._delay, "median_low(self._delays_of(", "max(self._delays_of(")
    ),
    "b13_one_pause_is_enough": Mutant(
        "one pause", FunctionEdit(SlowBrokerDetector._check_delay, "len(counted) >= LATE_CHECKS", "len(counted) >= 4")
    ),
    "b13_marks_never_end": Mutant(
        MARKED, FunctionEdit(SlowBrokerDetector._check_recovery, "self._clear(broker, now)", "pass")
    ),
    "b14_a_demoted_controller_stays": Mutant(
        DEMOTED, FunctionEdit(Demoter.successor, "self._me not in image.demoted", "True")
    ),
    "b15_the_delay_may_move": Mutant(
        "hot of 3, with a move", FunctionEdit(Demoter.back_off, "image.auto_demoted <= active.keys()", "True")
    ),
    "b16_an_update_does_not_wait": Mutant(
        "narrow of 3, with an update", FunctionEdit(rollout._stop_blocker, "partitions_needing(image, broker_id)", "[]")
    ),
    "l18_a_stopping_member_counts": Mutant(UPDATED, FunctionEdit(lasting_members, " - set(stopping)", "")),
    "l18_a_needed_follower_must_reach_the_high_watermark": Mutant(
        UPDATED, FunctionEdit(Leader._is_nearly_in_sync, "is_close or is_wanted", "is_close")
    ),
}


def run_scenario(name: str, seed: int):
    return (healing if name in healing.SCENARIOS else slow_brokers).run_scenario(name, seed)


def hunt(name: str, confirm: bool = False) -> Detection | None:
    mutant = MUTANTS[name]
    return search(mutant.edit.applied, partial(run_scenario, mutant.scenario), 0, 1, confirm=confirm)


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    sys.exit(run_mutants("Mutation tests of the rules for slow brokers", MUTANTS, partial(hunt, confirm=True)))
