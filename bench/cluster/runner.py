"""Measures each run on new brokers. Both versions get the working tree's clients."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import aclosing
from itertools import pairwise

import aiohttp

from bench.cluster.plan import DISTANT, ROUND_TRIP_SECONDS
from bench.cluster.snapshots import measure_pause
from bench.fleet.clients import FRANZ_GO
from bench.fleet.workloads import measure_workload
from bench.flyq_cluster import FlyqCluster
from bench.headline.brokers import Topic, run_client, temporary_topic
from bench.headline.meter import Sample, verify
from bench.headline.plan import Row
from bench.headline.runner import Runner, alternate_workloads, log_failure
from bench.options import Options
from bench.transactions.runner import acknowledgements_during_kill

_HUNG_SECONDS = 400
_COUNTERS = {
    "flyq_log_fsync_duration_seconds_count": "flushes",
    'flyq_replication_messages_total{kind="push"}': "pushes",
    'flyq_replication_messages_total{kind="ack"}': "acks",
}


async def measure(
    rows: Sequence[Row], options: Options, deadline: float, report: Callable[[Row, Sample | str], None]
) -> None:
    await alternate_workloads(ClusterRunner, rows, options, deadline, report)


class ClusterRunner(Runner):
    """Starts a runner with its own options for each run."""

    async def run(self, group: Sequence[Row]) -> None:
        for row in group:
            if row.system == "base" and not self._options.base_python:
                self._report(row, "name the other version with --base, or omit it with --no-references")
                continue
            options = self._options._replace(
                python=self._options.base_python if row.system == "base" else "",
                round_trip=ROUND_TRIP_SECONDS if row.setup.shape == DISTANT else 0,
            )
            plain = row._replace(setup=row.setup._replace(shape="standard"))
            try:
                async with (
                    aclosing(ClusterRunner(options, self._report)) as runner,
                    asyncio.timeout(_HUNG_SECONDS + options.seconds),
                ):
                    self._report(row, await runner.measure_once(plain))
            except Exception as error:
                self._report(row, log_failure(error))

    async def measure_once(self, row: Row) -> Sample:
        if row.action in ("start", "paced-produce"):
            return await super().measure_once(row)
        brokers, options = await self._brokers(row.system), self._options
        assert isinstance(brokers, FlyqCluster)
        if row.action == "groups":
            return await measure_pause(brokers, int(row.client) // (100 if options.smoke else 1), row.setup.partitions)
        async with temporary_topic(brokers, row.setup) as topic:
            await self._wait_until_idle()
            if row.action == "failover":
                return await _measure_failover(brokers, topic)
            if row.client != FRANZ_GO:
                return await run_client(row, topic, options)
            before = await read_counters(brokers)
            sample = await measure_workload(row, topic, options)
            after, records = await read_counters(brokers), await topic.count_records()
            return sample | {name: (count - before[name]) / records for name, count in after.items()}


async def read_counters(brokers: FlyqCluster) -> Counter[str]:
    """Return the sums over all brokers."""
    totals: Counter[str] = Counter()
    async with aiohttp.ClientSession(raise_for_status=True) as session:
        for address in brokers.addresses.values():
            async with session.get(f"http://{address}/metrics") as response:
                for line in (await response.text()).splitlines():
                    series, _, value = line.rpartition(" ")
                    if series in _COUNTERS:
                        totals[_COUNTERS[series]] += int(float(value))
    return totals


async def _measure_failover(brokers: FlyqCluster, topic: Topic) -> Sample:
    """Spare the controller, because random election timeouts would hide any difference."""
    async with brokers.connect() as client:
        victim = min(brokers.addresses.keys() - {(await client.admin.describe_cluster()).controller})
        times = await acknowledgements_during_kill(client, brokers, topic.name, victim)
    verify(len(times), await topic.count_records())
    return {"seconds": max(after - before for before, after in pairwise(times))}
