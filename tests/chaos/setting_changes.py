"""A fault that changes one broker's settings and undoes the change."""

from __future__ import annotations

import asyncio
from functools import partial

from flyq.model.messages.cluster import DescribeConfigsRequest, DescribeConfigsResponse
from flyq.protocol import apis
from tests.chaos.context import RECOVERY_SECONDS, FaultContext
from tests.chaos.processes import restart
from tests.chaos.schedule import Step
from tests.chaos.tuning import BROKER_CHOICES
from tests.support.clusters.cluster import Node

_VARIABLE, _SETTING = "FLYQ_LOG__RETENTION_STRATEGY", "retention.strategy"
_DEFAULT = "time-and-size"


async def _has_strategy(context: FaultContext, node: Node, strategy: str) -> bool:
    connection = await context.cluster.open(node, 10)
    try:
        request = DescribeConfigsRequest()
        response = await connection.call(apis.DESCRIBE_CONFIGS, request, DescribeConfigsResponse, timeout=10)
    finally:
        connection.close()
    return response.configs[_SETTING].value == strategy


async def _expect(context: FaultContext, nodes: list[Node], strategy: str) -> None:
    for node in nodes:
        has_it = partial(_has_strategy, context, node, strategy)
        await context.cluster.until(has_it, f"{node!r} has the {_SETTING} {strategy}", RECOVERY_SECONDS)


async def undone_setting(context: FaultContext, step: Step) -> None:
    """One broker briefly turns retention off, and the others must follow it only that long, also across a kill -9.

    The broker also loses about half of the settings that it has drawn with `broker-settings`, for good.
    """
    rng = step.random()
    origin, *others = rng.sample(context.nodes, len(context.nodes))
    await context.wait_until_healthy()
    await restart(context, origin, **{_VARIABLE: "none"})
    await _expect(context, others, "none")
    await asyncio.sleep(step.hold)
    await others[0].kill()
    await context.wait_until_healthy()
    await _expect(context, others, "none")
    for name in BROKER_CHOICES:
        if rng.random() < 0.5 and name not in context.cluster.settings:
            origin.settings.pop(name, None)
    await restart(context, origin)
    await _expect(context, others, _DEFAULT)
    await _expect(context, [origin], "none")  # it remembers its own value until it gets another
    await restart(context, origin, **{_VARIABLE: _DEFAULT})
    await _expect(context, context.nodes, _DEFAULT)


FAULTS = {"undone-setting": undone_setting}
