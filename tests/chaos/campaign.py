"""A campaign: a workload, the steps of a schedule one after the other, then peace, and the check of everything."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from flyq.model.errors import FlyqError
from tests.chaos import damage, disks, network, processes, scaling
from tests.chaos.field import RECOVERY_SECONDS, Field, NoEffect, log_tail
from tests.chaos.ground import open_ground
from tests.chaos.nemesis import Step, schedule
from tests.chaos.workload import PROMISES, Promise, Workload, open_workload
from tests.support.cluster import NodeEnded

Fault = Callable[[Field, Step], Awaitable[None]]
ALWAYS: dict[str, Fault] = {**processes.FAULTS, **disks.FAULTS, **damage.FAULTS, **scaling.FAULTS}
PRIVILEGED: dict[str, Fault] = {**disks.PRIVILEGED, **network.PRIVILEGED}
ALL = ALWAYS | PRIVILEGED
ACKNOWLEDGED_A_MINUTE = 10_000
"""At least: a cluster that hardly does anything proves little."""


class Plan(NamedTuple):
    """`seconds` of faults, and at most `steps` of them. `after`: awaited after each, with the field and workload."""

    seed: int
    kinds: Sequence[str]
    seconds: float = float("inf")
    steps: int | None = None
    promises: Sequence[Promise] = PROMISES
    members: int = 3
    after: Callable[[Field, Workload, Step], Awaitable[None]] | None = None


class Outcome(NamedTuple):
    """`faults`: how often each kind took effect; `seconds`: how long the cluster was under faults."""

    faults: Counter[str]
    acknowledged: int
    seconds: float
    violations: list[str]


async def campaign(folder: Path, plan: Plan, *, privileged: bool) -> Outcome:
    """Run it in a new folder. With violations the folder holds history, logs and data of all brokers afterwards."""
    async with open_ground(folder, privileged=privileged) as ground:
        field = Field(ground, weak=1 + plan.seed % len(ground.cluster.nodes))
        async with open_workload(ground.cluster, plan.promises, members=plan.members) as work:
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
            _ended_by_themselves(field)
            outcome = Outcome(faults, work.acknowledged, seconds, field.violations)
        if outcome.violations:
            await ground.cluster.close()
            await asyncio.to_thread(ground.keep)
        return outcome


async def _faults(field: Field, work: Workload, plan: Plan) -> Counter[str]:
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
        if plan.after is not None:
            try:
                await plan.after(field, work, step)
            except TimeoutError as error:
                field.violation(f"{step}, afterwards: {error}")
        await asyncio.sleep(step.rest)
    return counted


async def _recover(field: Field, topics: Collection[str]) -> None:
    """Every replica in sync; then first replicas lead, so that readers meet the files that were damaged."""
    begin = time.monotonic()
    await field.calm()
    await scaling.retried(field, lambda admin: admin.wait_for_reassignments())
    field.say(f"every replica is in sync after {time.monotonic() - begin:.1f} s")
    await field.first_replicas_lead([tp for tp in await field.cluster.partitions() if tp.topic in topics])


def _ended_by_themselves(field: Field) -> None:
    for node in field.cluster.brokers.values():
        if not node.running:
            field.violation(f"{node!r} ended by itself: {log_tail(node)}")
