"""The advice of `flyq doctor` for replicas that are not in sync. It does no I/O."""

from __future__ import annotations

from collections.abc import Iterator, Set

from flyq.model.messages.cluster import DescribeClusterResponse
from flyq.model.slow_broker import OPERATOR
from flyq.model.units import number_list


def steps_to_rejoin(cluster: DescribeClusterResponse, missing: Set[int], *, needed: bool = False) -> Iterator[str]:
    """Yield what brings these brokers back into the ISR.

    `needed` means that writes are refused without them. A demoted broker then rejoins by itself (L18).
    """
    running = {info.broker_id: info for info in cluster.brokers if not info.fenced}
    demoted = [] if needed else sorted(broker for broker in missing & running.keys() if running[broker].demoted)
    if stopped := missing - running.keys():
        yield f"start broker {number_list(sorted(stopped))}"
    if behind := (missing & running.keys()) - set(demoted):
        yield f"wait until broker {number_list(sorted(behind))} has caught up"
    for broker in demoted:
        command = f"flyq admin brokers demote {broker} --cancel"
        if running[broker].demoted == OPERATOR:
            yield f"once the demoted broker {broker} is repaired, run {command}"
        else:
            yield f"repair the slow broker {broker}, whose demotion then ends, or return it now with {command}"
