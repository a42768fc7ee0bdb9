"""Mutants of the rules for partial network faults, each with a fault that must expose it:

python -m tests.sim.replication.link_mutants
"""

from __future__ import annotations

import logging
import sys
from functools import partial
from typing import NamedTuple

from flyq.net.peer.round_trips import RoundTrips
from flyq.replica.core.isr import without_unreachable
from flyq.replica.core.links import Link
from flyq.replica.core.push import Pusher
from flyq.replica.core.reachability import Reachability
from flyq.replica.liveness.connectivity import Connectivity, LinkReport
from flyq.replica.liveness.controller_links import ControllerSuspicion, SlowBrokerRelief
from flyq.replica.liveness.link_survey import LinkSurvey
from flyq.replica.liveness.sessions import Sessions
from tests.sim.mutant_runner import Detection, run_mutants, search
from tests.sim.replication.link_faults import run_fault
from tests.support.mutation import FunctionEdit


class Mutant(NamedTuple):
    fault: str
    edit: FunctionEdit


MUTANTS = {
    "b5_any_refusal_means_an_exit": Mutant(
        "follower: peer refused", FunctionEdit(Connectivity.may_have_exited, "return not", "return True or not")
    ),
    "b7_slow_links_are_not_reported": Mutant(
        "two followers: peer slow out",
        FunctionEdit(RoundTrips.record_pong, "self._round_trip >= SLOW_SECONDS", "False"),
    ),
    "b7_cut_links_are_not_reported": Mutant(
        "two followers: raft cut in", FunctionEdit(LinkReport.update, "state.silent >= DOWN_SECONDS", "False")
    ),
    "b8_the_controller_trusts_itself": Mutant(
        "controller: raft slow in",
        FunctionEdit(ControllerSuspicion.tick, "len(failing) >= MIN_SUSPECT_LINKS", "False"),
    ),
    "b8_a_suspect_controller_fences": Mutant(
        "controller: peer cut in", FunctionEdit(Sessions.tick, "broker.broker_id in spared", "False")
    ),
    "b8_transfers_have_no_backoff": Mutant(
        "all: peer cut",
        FunctionEdit(ControllerSuspicion.tick, "now < self._retry_at or (served and not better)", "False"),
    ),
    "b9_leaders_without_a_lease_stay": Mutant(
        "follower: peer+raft slow in",
        FunctionEdit(SlowBrokerRelief.tick, "round_trip >= LEASE_SECONDS", "False"),
    ),
    "b9_coordinators_without_a_lease_stay": Mutant(
        "follower: peer+raft slow, default topics",
        FunctionEdit(SlowBrokerRelief.tick, "len(spare) == len(hosted)", "False"),
    ),
    "b8_the_views_of_others_are_ignored": Mutant(
        "controller and two of five: peer+raft cut both",
        FunctionEdit(ControllerSuspicion.tick, "is_isolated or bool(better)", "is_isolated"),
    ),
    "b9_a_full_link_counts_as_slow": Mutant(
        "follower: peer slow, default topics",
        FunctionEdit(Connectivity.heartbeat_links, "if broker in self.full", "if False"),
    ),
    "b10_heartbeats_wait_behind_records": Mutant(
        "all: full", FunctionEdit(Connectivity.peer_port_delivers, "< FAILING_SECONDS", "< 0")
    ),
    "b11_a_full_link_counts_as_failing": Mutant(
        "controller: full out", FunctionEdit(LinkSurvey.record, "self._full_at[broker] = delivered_at", "pass")
    ),
    "l12_leaders_resign_on_full_links": Mutant(
        "follower: full out", FunctionEdit(Link.record_full, "max(self.reached_at, delivered_at)", "self.reached_at")
    ),
    "l12_full_links_empty_the_isr": Mutant(
        "all: full", FunctionEdit(Pusher.keeps_lagging_member, "< min_insync", "< 0")
    ),
    "l8_two_replicas_swap_roles": Mutant(
        "two followers: peer cut both", FunctionEdit(Reachability.must_resign, "len(followers) == 1", "False")
    ),
    "l8_resignations_have_no_backoff": Mutant(
        "follower and three of five: peer cut both",
        FunctionEdit(Reachability.must_resign, "RESIGN_BACKOFF_SECONDS", "0"),
    ),
    "l11_unreachable_followers_stay": Mutant(
        "two followers: peer cut out", FunctionEdit(Reachability.update, "now - since >= REMOVAL_SECONDS", "False")
    ),
    "l11_unreachable_followers_join": Mutant(
        "two followers: peer cut in",
        FunctionEdit(without_unreachable, "not in unreachable", "not in unreachable or broker not in isr"),
    ),
}


def hunt(name: str, seed: int = 0) -> Detection | None:
    mutant = MUTANTS[name]
    return search(mutant.edit.applied, partial(run_fault, mutant.fault, writes=False), seed, 1)


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    sys.exit(run_mutants("Mutation tests of the rules for partial network faults", MUTANTS, hunt))
