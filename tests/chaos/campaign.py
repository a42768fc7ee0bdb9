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
from tests.chaos.field import LIMITS, RECOVERY_SECONDS, Field, Limits, NoEffect, log_tail
from tests.chaos.ground import open_ground
from tests.chaos.nemesis import Step, schedule
from tests.chaos.workload import PROMISES, Promise, Workload, open_workload
from tests.support.cluster import NodeEnded

Fault = Callable[[Field, Step], Awaitable[None]]
ALWAYS: dict[str, Fault] = {
    **processes.FAULTS, **disks.FAULTS, **damage.FAULTS, **scaling.FAULTS, **outages.FAULTS, **outages.QUIET,
    **quiet.FAULTS,
}  # fmt: skip
PRIVILEGED: dict[str, Fault] = disks.PRIVILEGED | network.PRIVILEGED | outages.PRIVILEGED | outages.QUIET_PRIVILEGED
ALL = ALWAYS | PRIVILEGED
HELD = frozenset({*outages.FAULTS, *outages.PRIVILEGED})
QUIET = frozenset({*outages.QUIET, *outages.QUIET_PRIVILEGED, *quiet.FAULTS})
"""These run after the workload has ended, for `QUIET_SHARE` of the time."""
QUIET_SHARE = 0.25
ACKNOWLEDGED_A_MINUTE = 10_000
"""A nearly idle cluster would pass the checks without proving much."""


class Plan(NamedTuple):
    """Inject faults for `seconds`, with at most `steps` per phase. `after` is awaited after each fault under load."""

    seed: int
    kinds: Sequence[str]
    seconds: float = float("inf")
    steps: int | None = None
    promises: Sequence[Promise] = PROMISES
    members: int = 3
    after: Callable[[Field, Workload, Step], Awaitable[None]] | None = None
    limits: Limits = LIMITS


class Outcome(NamedTuple):
    """`faults`: how often each kind took effect; `seconds`: how long the cluster was under faults and load."""

    faults: Counter[str]
    acknowledged: int
    seconds: float
    violations: list[str]


async def campaign(directory: Path, plan: Plan, *, privileged: bool) -> Outcome:
    """Run the plan in a new directory. After a violation, it keeps the history and all brokers' logs and data."""
    async with open_ground(directory, privileged=privileged) as ground:
        field = Field(ground, 1 + plan.seed % len(ground.cluster.nodes), plan.limits)
        loaded, without_load = phases(plan)
        outcome = Outcome(Counter(), 0, 0.0, field.violations)
        if loaded.kinds:
            outcome = await _under_load(field, loaded)
        if without_load.kinds and not (loaded.kinds and field.violations):  # Keep the data as the violation left it.
            field.say("no workload from now on")
            await scaling.retried(field, lambda admin: admin.create_topics(["idle"], raise_errors=False))
            outcome.faults.update(await _faults(field, None, without_load))
            await quiet.expect_converged(field, "at the end")
        _ended_by_themselves(field)
        if outcome.violations:
            await ground.cluster.close()
            await asyncio.to_thread(ground.keep)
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


async def _under_load(field: Field, plan: Plan) -> Outcome:
    async with open_workload(field.cluster, plan.promises, members=plan.members) as work:
        begin = time.monotonic()
        faults = await _faults(field, work, plan)
        seconds = time.monotonic() - begin
        field.say("peace")
        try:
            await _recover(field, {promise.topic for promise in plan.promises})
        except (TimeoutError, NodeEnded, FlyqError) as error:
            field.violation(f"no recovery: {error}")
        else:
            for text in await work.final_check(RECOVERY_SECONDS):
                field.violation(text)
        return Outcome(faults, work.acknowledged, seconds, field.violations)


async def _faults(field: Field, work: Workload | None, plan: Plan) -> Counter[str]:
    counted: Counter[str] = Counter()
    end = time.monotonic() + plan.seconds
    steps: Iterator[Step] = schedule(plan.seed, plan.kinds)
    for step in steps:
        if time.monotonic() > end or (plan.steps is not None and step.number > plan.steps):
            break
        field.say(str(step))
        try:
            await ALL[step.kind](field, step)
            counted[step.kind] += 1
        except (NoEffect, NodeEnded) as why:
            field.say(f"not counted: {str(why).splitlines()[0]}")
        except TimeoutError as error:
            field.violation(f"{step}: {error}")
        await field.mend()
        if plan.after is not None and work is not None:
            try:
                await plan.after(field, work, step)
            except TimeoutError as error:
                field.violation(f"{step}, afterwards: {error}")
        await asyncio.sleep(step.rest)
    return counted


async def _recover(field: Field, topics: Collection[str]) -> None:
    """Wait for full ISRs, then elect the preferred leaders, so that consumers read the corrupted files."""
    begin = time.monotonic()
    await field.calm()
    await scaling.retried(field, lambda admin: admin.wait_for_reassignments())
    field.say(f"every replica is in sync after {time.monotonic() - begin:.1f} s")
    await field.first_replicas_lead([tp for tp in await field.cluster.partitions() if tp.topic in topics])


def _ended_by_themselves(field: Field) -> None:
    for node in field.cluster.brokers.values():
        if not node.running:
            field.violation(f"{node!r} ended by itself: {log_tail(node)}")
