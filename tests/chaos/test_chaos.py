"""Short campaigns on real brokers, with fixed draws; `make chaos` does the full run."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import pytest

from tests.chaos import voters
from tests.chaos.campaign import ALL, LONG_OUTAGES, QUIET, UNPRIVILEGED, Plan, campaign
from tests.chaos.context import FaultContext, Limits
from tests.chaos.environment import why_unprivileged
from tests.chaos.queues.worker import GROUPS
from tests.chaos.rounds import plan_rounds
from tests.chaos.schedule import Step
from tests.chaos.tuning import Tuning
from tests.chaos.workload import WORKLOADS, Workload
from tests.support.seed import SEED

pytestmark = pytest.mark.slow

STEPS = int(os.environ.get("FLYQ_CHAOS_STEPS", "36"))
STEPS_IN_CI = 6
STEPS_IN_RELEASE_CHECK = 15
KINDS = 14
ACKNOWLEDGED_PER_STEP = 833


async def wait_for_progress(context: FaultContext, workload: Workload, step: Step) -> None:
    async with asyncio.timeout(300):
        while workload.acknowledged < ACKNOWLEDGED_PER_STEP * step.number:  # noqa: ASYNC110
            await asyncio.sleep(0.1)


@pytest.mark.skipif(not STEPS, reason="FLYQ_CHAOS_STEPS=0")
@pytest.mark.parametrize(
    "steps",
    [
        min(STEPS, STEPS_IN_CI),
        pytest.param(min(STEPS, STEPS_IN_RELEASE_CHECK), marks=pytest.mark.extended),
        pytest.param(STEPS, marks=pytest.mark.heavy),
    ],
)
async def test_acknowledged_records_survive_chaos(tmp_path: Path, steps: int) -> None:
    privileged = not why_unprivileged()
    # Voter changes, queues and the outbox are left to the campaigns: their extra processes would slow every step.
    kinds = sorted(
        {*(ALL if privileged else UNPRIVILEGED)} - LONG_OUTAGES - QUIET - {"damaged-sole-tail", *voters.FAULTS}
    )
    plan = Plan(
        SEED, kinds, steps=steps, workloads={*WORKLOADS} - {*GROUPS, "outbox", "table"}, after=wait_for_progress
    )
    outcome = await campaign(tmp_path / "cluster", plan, privileged=privileged)
    assert not outcome.violations, f"make chaos SEED={SEED}: {outcome.violations}"
    effective = steps * 2 // 3  # Some faults find nothing to act on.
    assert outcome.faults.total() >= effective
    assert len(outcome.faults) >= min(KINDS, effective)
    assert outcome.acknowledged >= ACKNOWLEDGED_PER_STEP * steps


@pytest.mark.skipif(not STEPS, reason="FLYQ_CHAOS_STEPS=0")
@pytest.mark.heavy
async def test_an_impaired_cluster_serves_reports_and_converges(tmp_path: Path) -> None:
    privileged = not why_unprivileged()
    kinds = ["emptied-move", "lost-replica", "quiet-hung", "quiet-full" if privileged else "quiet-dead"]
    plan = Plan(SEED, kinds, steps=len(kinds), limits=Limits(hold=0, service=25))
    outcome = await campaign(tmp_path / "cluster", plan, privileged=privileged)
    assert not outcome.violations
    assert sorted(outcome.faults) == sorted(kinds)


@pytest.mark.heavy
@pytest.mark.skipif(not STEPS, reason="FLYQ_CHAOS_STEPS=0")
async def test_groups_and_retention_resume_after_a_fault(tmp_path: Path) -> None:
    kinds = ["emptied-after-clock-jump", "expired-session"]
    plan = Plan(SEED, kinds, steps=len(kinds), limits=Limits(service=15))
    outcome = await campaign(tmp_path / "cluster", plan, privileged=False)
    assert not outcome.violations
    assert sorted(outcome.faults) == kinds


@pytest.mark.heavy
@pytest.mark.skipif(not STEPS, reason="FLYQ_CHAOS_STEPS=0")
async def test_narrow_links_and_a_reverted_disk_lose_nothing(tmp_path: Path) -> None:
    privileged = not why_unprivileged()
    kinds = [*["narrow-links"] * privileged, "reverted-with-stale"]
    outcome = await campaign(
        tmp_path / "cluster", Plan(SEED, kinds, steps=1, workloads=["exact"]), privileged=privileged
    )
    assert not outcome.violations
    assert sorted(outcome.faults) == kinds


@pytest.mark.heavy
@pytest.mark.skipif(not STEPS, reason="FLYQ_CHAOS_STEPS=0")
async def test_limits_only_slow_a_workload(tmp_path: Path) -> None:
    privileged = not why_unprivileged()
    slowed = ["slowed-run-quota", "slowed-producer-quota"]
    tuning = Tuning({"one-replica", "produce-quota", "backlog", "compaction", "small-broker-limits"})
    kinds = ["kill-one", "pause-leader", "slow-reads"]
    plan = Plan(SEED, kinds, steps=len(kinds), workloads=["exact", "native-run", *slowed], tuning=tuning)
    outcome = await campaign(tmp_path / "cluster", plan, privileged=privileged)
    assert not outcome.violations
    assert sorted(outcome.faults) == sorted([*kinds, *slowed])


@pytest.mark.heavy
@pytest.mark.skipif(not STEPS, reason="FLYQ_CHAOS_STEPS=0")
async def test_damage_to_a_sole_replica_is_reported_and_successors_read_every_commit(tmp_path: Path) -> None:
    plan = Plan(SEED, ["damaged-sole-tail", "pause-briefly"], workloads=["exact", "takeover"])
    outcome = await campaign(tmp_path / "cluster", plan_rounds("corrupt", plan, 2), privileged=False)
    assert not outcome.violations
    assert outcome.faults["damaged-sole-tail"] == 2


@pytest.mark.heavy
async def test_a_reconnect_storm_ends_and_loses_nothing(tmp_path: Path) -> None:
    plan = Plan(SEED, ["reconnect-storm"], steps=1, workloads=["exact"])
    outcome = await campaign(tmp_path / "cluster", plan, privileged=False)
    assert not outcome.violations
    assert outcome.faults == {"reconnect-storm": 1}


@pytest.mark.heavy
async def test_service_recovers_while_a_disk_stays_slow(tmp_path: Path) -> None:
    plan = Plan(SEED, ["lasting-demote"], steps=1, workloads=["exact"])
    outcome = await campaign(tmp_path / "cluster", plan, privileged=False)
    assert not outcome.violations
    assert outcome.faults == {"lasting-demote": 1}


@pytest.mark.heavy
async def test_tiered_topics_and_transactions_survive_faults_of_the_store(tmp_path: Path) -> None:
    kinds = ["kill-one", "lost-objects", "store-outage"]
    plan = Plan(SEED, kinds, steps=3, workloads=["exact", "native-run"], tuning=Tuning({"tiered"}))
    outcome = await campaign(tmp_path / "cluster", plan, privileged=False)
    assert not outcome.violations
    assert sorted(outcome.faults) == kinds
