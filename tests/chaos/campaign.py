"""A chaos campaign: run a schedule of faults under a workload, let the cluster recover, then run all checks.

The throughput check and the faults that need an idle cluster follow, without the workload.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

from flyq.model.errors import FlyqError
from tests.chaos import (
    damage,
    disks,
    narrow,
    network,
    outages,
    ports,
    processes,
    quiet,
    recovery,
    reverts,
    scaling,
    setting_changes,
    slow_broker,
    slow_disks,
    slowed,
    storm,
    tiered,
    voters,
)
from tests.chaos.context import LIMITS, RECOVERY_SECONDS, FaultContext, Limits, NoEffect, log_tail
from tests.chaos.environment import open_environment
from tests.chaos.hangs import deadline
from tests.chaos.schedule import Step, schedule
from tests.chaos.slowdown import slowed_down
from tests.chaos.transactions import sole_tail
from tests.chaos.tuning import DEFAULT, TIERED, Tuning
from tests.chaos.workload import MIXED, WORKLOADS, Workload, open_workload
from tests.support.clusters.cluster import NodeExited

Fault = Callable[[FaultContext, Step], Awaitable[None]]
UNPRIVILEGED: dict[str, Fault] = {
    **processes.FAULTS, **disks.FAULTS, **damage.FAULTS, **scaling.FAULTS, **outages.FAULTS, **outages.QUIET,
    **quiet.FAULTS, **recovery.FAULTS, **sole_tail.FAULTS, **voters.FAULTS, **reverts.FAULTS, **reverts.QUIET,
    **slow_disks.QUIET, **storm.FAULTS, **slow_broker.FAULTS, **setting_changes.FAULTS,
}  # fmt: skip
PRIVILEGED: dict[str, Fault] = (
    disks.PRIVILEGED
    | network.PRIVILEGED
    | ports.PRIVILEGED
    | outages.PRIVILEGED
    | outages.QUIET_PRIVILEGED
    | narrow.PRIVILEGED
    | slow_broker.PRIVILEGED
)
ALL = UNPRIVILEGED | PRIVILEGED
KNOWN = ALL | tiered.FAULTS
"""Also the faults that need a setting which is drawn only on request."""
LONG_OUTAGES = frozenset({
    *outages.FAULTS, *outages.PRIVILEGED, *narrow.PRIVILEGED, *reverts.FAULTS, *storm.FAULTS, *slow_broker.FAULTS,
    *slow_broker.PRIVILEGED,
})  # fmt: skip
QUIET = frozenset(
    {*outages.QUIET, *outages.QUIET_PRIVILEGED, *quiet.FAULTS, *recovery.FAULTS, *reverts.QUIET, *slow_disks.QUIET}
)
"""These run after the workload has ended, for `QUIET_SHARE` of the time."""
QUIET_SHARE = 0.25
CLOSE_SECONDS = 300.0
MIN_ACKNOWLEDGED_SHARE = 0.36
"""Of the records that the workload would send without faults. A nearly idle cluster would pass without proving much."""


class Plan(NamedTuple):
    """Inject faults for `seconds`, with at most `steps` per phase. `after` is awaited after each fault under load.

    With `interludes`, one of those faults precedes each step. With `repeats_ineffective`, a step without an effect is
    made up for, up to `steps` times. The kinds in `first` precede the others, so that time cannot run out before them.
    """

    seed: int
    kinds: Sequence[str]
    seconds: float = float("inf")
    steps: int | None = None
    workloads: Collection[str] = WORKLOADS
    tuning: Tuning = DEFAULT
    after: Callable[[FaultContext, Workload, Step], Awaitable[None]] | None = None
    limits: Limits = LIMITS
    interludes: Sequence[str] = ()
    repeats_ineffective: bool = False
    first: Collection[str] = ()
    file_system: str = "ext4"


class Outcome(NamedTuple):
    """`faults`: how often each kind took effect; `offered`: the records that a run without faults would acknowledge."""

    faults: Counter[str]
    acknowledged: int
    offered: float
    violations: list[str]


async def campaign(directory: Path, plan: Plan, *, privileged: bool) -> Outcome:
    """Run the plan in a new directory. After a violation, it keeps the history and all brokers' logs and data."""
    settings = plan.tuning.broker
    if TIERED in plan.tuning:
        (store := tiered.store_of(directory)).mkdir(parents=True)
        settings["FLYQ_STORAGE__REMOTE_URL"] = str(store)
    settings_of = partial(plan.tuning.of_broker, plan.seed)
    async with open_environment(
        directory,
        privileged=privileged,
        settings=settings,
        settings_of=settings_of,
        racks="racks" in plan.tuning,
        file_system=plan.file_system,
    ) as env:
        context = FaultContext(env, 1 + plan.seed % len(env.cluster.nodes), plan.limits)
        context.has_sole_replicas = plan.tuning.replicas == 1
        async with slow_broker.cancelling_marks(context):
            outcome = await _run_phases(context, plan)
        _check_unexpected_exits(context)
        if outcome.violations:
            await env.cluster.close()
            await asyncio.to_thread(env.preserve_data)
        return outcome


async def _run_phases(context: FaultContext, plan: Plan) -> Outcome:
    loaded, without_load = phases(plan)
    outcome = Outcome(Counter(), 0, 0.0, context.violations)
    if loaded.kinds:
        outcome = await _under_load(context, loaded)
    is_intact = not context.violations  # Otherwise keep the data as the violation left it.
    if is_intact and (names := _slowed(plan)):
        outcome.faults.update(await slowed.check_throughput(context, names, plan.tuning))
    if is_intact and without_load.kinds:
        context.log("no workload from now on")
        await scaling.retried(context, lambda admin: admin.create_topics(["idle"], raise_errors=False))
        outcome.faults.update(await _inject_faults(context, None, without_load))
        await quiet.expect_converged(context, "at the end")
    return outcome


def _slowed(plan: Plan) -> list[str]:
    return [name for name in plan.workloads if name in slowed.WORKLOADS]


def phases(plan: Plan) -> tuple[Plan, Plan]:
    """Split a plan into the faults under load and those that follow without a workload."""
    if _slowed(plan):
        plan = plan._replace(seconds=max(plan.seconds - slowed.SECONDS, plan.seconds / 2))
    loaded = [kind for kind in plan.kinds if kind not in QUIET]
    others = [kind for kind in plan.kinds if kind in QUIET]
    if not loaded or not others:
        return plan._replace(kinds=loaded), plan._replace(kinds=others)
    return (
        plan._replace(kinds=loaded, seconds=plan.seconds * (1 - QUIET_SHARE)),
        plan._replace(kinds=others, seconds=plan.seconds * QUIET_SHARE),
    )


@contextlib.asynccontextmanager
async def _running_workload(context: FaultContext, plan: Plan) -> AsyncIterator[Workload]:
    stack = contextlib.AsyncExitStack()
    try:
        yield await stack.enter_async_context(
            open_workload(context.cluster, plan.workloads, plan.tuning, seed=plan.seed)
        )
    finally:
        with deadline(CLOSE_SECONDS, "closing the workload", context.cluster.directory, context.violation):
            await stack.__aexit__(*sys.exc_info())


async def _under_load(context: FaultContext, plan: Plan) -> Outcome:
    async with _running_workload(context, plan) as workload:
        context.reduced_load = workload.reduced
        begin = time.monotonic()
        async with slowed_down(context, plan.tuning):
            faults = await _inject_faults(context, workload, plan)
        offered = workload.rate * (time.monotonic() - begin) - workload.withheld
        context.log("no faults from now on")
        workload.stop_worker_faults()
        try:
            await _recover(context, {*damage.TOPICS, MIXED.topic})
        except (TimeoutError, NodeExited, FlyqError) as error:
            context.violation(f"no recovery: {error}")
        else:
            await workload.final_check(RECOVERY_SECONDS, context.violation)
        return Outcome(faults, workload.acknowledged, offered, context.violations)


async def _inject_faults(context: FaultContext, workload: Workload | None, plan: Plan) -> Counter[str]:
    counts: Counter[str] = Counter()
    end = time.monotonic() + plan.seconds
    interludes = schedule(plan.seed + 1, plan.interludes, plan.first)
    for step in schedule(plan.seed, plan.kinds, plan.first):
        if time.monotonic() > end or _has_enough_steps(plan, step.number - 1, counts):
            break
        if plan.interludes:
            await _inject(context, next(interludes), counts)
        took_effect = await _inject(context, step, counts)
        if plan.after is not None and workload is not None and (took_effect or not plan.repeats_ineffective):
            try:
                await plan.after(context, workload, step)
            except TimeoutError as error:
                context.violation(f"{step}, afterwards: {error}")
        await asyncio.sleep(step.rest)
    return counts


def _has_enough_steps(plan: Plan, tried: int, counts: Counter[str]) -> bool:
    if plan.steps is None:
        return False
    if plan.repeats_ineffective:
        return sum(counts[kind] for kind in plan.kinds) >= plan.steps or tried >= 2 * plan.steps
    return tried >= plan.steps


async def _inject(context: FaultContext, step: Step, counts: Counter[str]) -> bool:
    """Run one fault and restart the stopped brokers. Returns whether it took effect."""
    context.log(str(step))
    before = counts[step.kind]
    try:
        await KNOWN[step.kind](context, step)
        counts[step.kind] += 1
    except (NoEffect, NodeExited) as reason:
        context.log(f"not counted: {str(reason).splitlines()[0]}")
    except TimeoutError as error:
        context.violation(f"{step}: {error}")
    await context.restart_stopped_brokers()
    return counts[step.kind] > before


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
