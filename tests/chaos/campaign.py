"""A chaos campaign: run a schedule of faults under a workload, let the cluster recover, then run all checks.

Faults that need an idle cluster follow, without the workload.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from flyq.model.errors import FlyqError
from tests.chaos import damage, disks, network, outages, processes, quiet, scaling
from tests.chaos.context import LIMITS, RECOVERY_SECONDS, FaultContext, Limits, NoEffect, log_tail
from tests.chaos.environment import open_environment
from tests.chaos.schedule import Step, schedule
from tests.chaos.transactions.journal import OUTPUT
from tests.chaos.workload import PROFILES, ProducerProfile, Workload, open_workload
from tests.support.cluster import NodeExited

Fault = Callable[[FaultContext, Step], Awaitable[None]]
UNPRIVILEGED: dict[str, Fault] = {
    **processes.FAULTS, **disks.FAULTS, **damage.FAULTS, **scaling.FAULTS, **outages.FAULTS, **outages.QUIET,
    **quiet.FAULTS,
}  # fmt: skip
PRIVILEGED: dict[str, Fault] = disks.PRIVILEGED | network.PRIVILEGED | outages.PRIVILEGED | outages.QUIET_PRIVILEGED
ALL = UNPRIVILEGED | PRIVILEGED
LONG_OUTAGES = frozenset({*outages.FAULTS, *outages.PRIVILEGED})
QUIET = frozenset({*outages.QUIET, *outages.QUIET_PRIVILEGED, *quiet.FAULTS})
"""These run after the workload has ended, for `QUIET_SHARE` of the time."""
QUIET_SHARE = 0.25
MIN_ACKNOWLEDGED_PER_MINUTE = 10_000
"""A nearly idle cluster would pass the checks without proving much."""


class Plan(NamedTuple):
    """Inject faults for `seconds`, with at most `steps` per phase. `after` is awaited after each fault under load."""

    seed: int
    kinds: Sequence[str]
    seconds: float = float("inf")
    steps: int | None = None
    profiles: Sequence[ProducerProfile] = PROFILES
    members: int = 3
    after: Callable[[FaultContext, Workload, Step], Awaitable[None]] | None = None
    limits: Limits = LIMITS
    transactions: bool = True


class Outcome(NamedTuple):
    """`faults`: how often each kind took effect; `seconds`: how long the cluster was under faults and load."""

    faults: Counter[str]
    acknowledged: int
    seconds: float
    violations: list[str]


async def campaign(directory: Path, plan: Plan, *, privileged: bool) -> Outcome:
    """Run the plan in a new directory. After a violation, it keeps the history and all brokers' logs and data."""
    async with open_environment(directory, privileged=privileged) as env:
        context = FaultContext(env, 1 + plan.seed % len(env.cluster.nodes), plan.limits)
        loaded, without_load = phases(plan)
        outcome = Outcome(Counter(), 0, 0.0, context.violations)
        if loaded.kinds:
            outcome = await _under_load(context, loaded)
        if without_load.kinds and not (loaded.kinds and context.violations):  # Keep the data as the violation left it.
            context.log("no workload from now on")
            await scaling.retried(context, lambda admin: admin.create_topics(["idle"], raise_errors=False))
            outcome.faults.update(await _inject_faults(context, None, without_load))
            await quiet.expect_converged(context, "at the end")
        _check_unexpected_exits(context)
        if outcome.violations:
            await env.cluster.close()
            await asyncio.to_thread(env.preserve_data)
        return outcome


def phases(plan: Plan) -> tuple[Plan, Plan]:
    """Split a plan into the faults under load and those that follow without a workload."""
    loaded = [kind for kind in plan.kinds if kind not in QUIET]
    others = [kind for kind in plan.kinds if kind in QUIET]
    if not loaded or not others:
        return plan._replace(kinds=loaded), plan._replace(kinds=others)
    return (
        plan._replace(kinds=loaded, seconds=plan.seconds * (1 - QUIET_SHARE)),
        plan._replace(kinds=others, seconds=plan.seconds * QUIET_SHARE),
    )


async def _under_load(context: FaultContext, plan: Plan) -> Outcome:
    seed = plan.seed if plan.transactions else None
    async with open_workload(context.cluster, plan.profiles, members=plan.members, transaction_seed=seed) as workload:
        begin = time.monotonic()
        faults = await _inject_faults(context, workload, plan)
        seconds = time.monotonic() - begin
        context.log("no faults from now on")
        if workload.transactions is not None:
            workload.transactions.stop_faults()
        try:
            await _recover(context, {OUTPUT, *(profile.topic for profile in plan.profiles)})
        except (TimeoutError, NodeExited, FlyqError) as error:
            context.violation(f"no recovery: {error}")
        else:
            for text in await workload.final_check(RECOVERY_SECONDS):
                context.violation(text)
        return Outcome(faults, workload.acknowledged, seconds, context.violations)


async def _inject_faults(context: FaultContext, workload: Workload | None, plan: Plan) -> Counter[str]:
    counts: Counter[str] = Counter()
    end = time.monotonic() + plan.seconds
    steps: Iterator[Step] = schedule(plan.seed, plan.kinds)
    for step in steps:
        if time.monotonic() > end or (plan.steps is not None and step.number > plan.steps):
            break
        context.log(str(step))
        try:
            await ALL[step.kind](context, step)
            counts[step.kind] += 1
        except (NoEffect, NodeExited) as reason:
            context.log(f"not counted: {str(reason).splitlines()[0]}")
        except TimeoutError as error:
            context.violation(f"{step}: {error}")
        await context.restart_stopped_brokers()
        if plan.after is not None and workload is not None:
            try:
                await plan.after(context, workload, step)
            except TimeoutError as error:
                context.violation(f"{step}, afterwards: {error}")
        await asyncio.sleep(step.rest)
    return counts


async def _recover(context: FaultContext, topics: Collection[str]) -> None:
    """Wait for full ISRs, then elect the preferred leaders, so that consumers read the corrupted files."""
    begin = time.monotonic()
    await context.wait_until_healthy()
    await scaling.retried(context, lambda admin: admin.wait_for_reassignments())
    context.log(f"every replica is in sync after {time.monotonic() - begin:.1f} s")
    await context.elect_preferred_leaders([tp for tp in await context.cluster.partitions() if tp.topic in topics])


def _check_unexpected_exits(context: FaultContext) -> None:
    for node in context.cluster.brokers.values():
        if not node.running:
            context.violation(f"{node!r} exited unexpectedly: {log_tail(node)}")
