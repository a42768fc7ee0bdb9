"""The settings that slow the workload while faults are injected: byte quotas and slow links."""

from __future__ import annotations

import contextlib
import re
from collections import Counter
from collections.abc import AsyncIterator, Iterable

from flyq.model.limits import KIB
from tests.chaos import shaping
from tests.chaos.context import FaultContext
from tests.chaos.queues.worker import GROUPS
from tests.chaos.scaling import retried
from tests.chaos.transactions.worker import KINDS
from tests.chaos.tuning import Tuning

_LIMITED_CLIENTS = ("traffic", "work", "rdkafka", *KINDS, *GROUPS)
"""The client ids of the workloads. The clients that check the cluster have no quota."""
_QUOTAS = {"produce-quota": {"bytes_in_per_second": 8 * KIB}, "fetch-quota": {"bytes_out_per_second": 8 * KIB}}
"""Less than the workloads use with small batches, and more than they need with large ones."""
_LINK_BYTES_PER_SECOND = 500_000


@contextlib.asynccontextmanager
async def slowed_down(context: FaultContext, tuning: Tuning) -> AsyncIterator[None]:
    """Apply the quotas and slow links. They end with the faults, so that the final checks have fixed time limits."""
    limits = {name: rate for setting in _QUOTAS if setting in tuning for name, rate in _QUOTAS[setting].items()}
    async with contextlib.AsyncExitStack() as stack:
        if "slow-links" in tuning:
            for number in context.network.hosts:
                link = shaping.limited(context.network.hub, f"port{number}", _LINK_BYTES_PER_SECOND)
                await stack.enter_async_context(link)
        if limits:
            await _alter_quotas(context, limits, ())
        yield
    if limits or "small-broker-limits" in tuning:
        context.log(f"seconds of throttling since each broker's last start: {await _throttled(context)}")
    if limits:
        await _alter_quotas(context, {}, limits)


async def _alter_quotas(context: FaultContext, limits: dict[str, int], remove: Iterable[str]) -> None:
    for name in _LIMITED_CLIENTS:
        await retried(context, lambda admin, name=name: admin.alter_quota(f"client:{name}", limits, [*remove]))


async def _throttled(context: FaultContext) -> dict[str, int]:
    """Return the throttle time by limit, which shows whether the limits were reached."""
    seconds: Counter[str] = Counter()
    for node in context.nodes:
        _, text = await node.get("/metrics", timeout=10)
        for limit, value in re.findall(r'^flyq_quota_throttle_seconds_total\{limit="(.+)"\} (\S+)', text, re.MULTILINE):
            seconds[limit] += round(float(value))
    return dict(seconds)
