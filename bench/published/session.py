"""Measures the groups that still lack runs, and saves after every run."""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing, nullcontext
from pathlib import Path

from bench.headline.meter import Sample
from bench.headline.plan import Row
from bench.headline.report import save_json
from bench.headline.runner import log_failure
from bench.machine import measured_commit
from bench.options import Options
from bench.published.idle_polling import idle_polling
from bench.published.other_load import OtherLoad
from bench.published.plan import LINES, NEW_JVM_WARM_UP, Group
from bench.published.results import BUSY, COLD, MAX_OTHER_CORES, Results, Run, needs_warm_jvm, rejection
from bench.published.turns import Turns, allowance
from bench.published.workloads import Workloads
from bench.table import format_number

_HUNG_SECONDS = 150
_SMOKE_HUNG_SECONDS = 400
"""A smoke run must also work on a busy machine."""
_SMOKE_SECONDS = 0.1
_QUIET_SECONDS = 1
_MAX_IDLE_STEAL = 0.1
"""The share of CPU time that a hypervisor may withhold between runs, when no workload can be the cause."""


class CodeChanged(Exception):
    """The measured code changed during the benchmark."""


class Session:
    """One invocation of the benchmark, which may last `seconds`."""

    def __init__(self, results: Results, path: Path, options: Options, seconds: float) -> None:
        self._results, self._path, self._options = results, path, options
        self._begin = time.monotonic()
        self._deadline = self._begin + seconds
        self._hung_seconds = _SMOKE_HUNG_SECONDS if options.smoke else _HUNG_SECONDS
        self._prepared: dict[Row, AsyncGenerator[Sample, None]] = {}
        self._warm_up_left: dict[Row, float] = {}

    async def measure(self, stages: Sequence[Sequence[Group]]) -> None:
        """Measure the stages, and then once more the groups that remain incomplete."""
        try:
            async with asyncio.timeout(self._deadline - time.monotonic()):
                for _ in range(1 if self._options.smoke else 2):
                    await self._measure_incomplete(stages)
        except TimeoutError:
            self._log("the time limit was reached; see --minutes")
        except CodeChanged:
            self._log(f"stopped, because the measured code is no longer that of {self._results.versions['commit']}")

    async def _measure_incomplete(self, stages: Sequence[Sequence[Group]]) -> None:
        stages = [[group for group in stage if self._results.missing_rounds(group.rows)] for stage in stages]
        later = [group for stage in stages for group in stage]
        for stage in filter(None, stages):
            await self._wait_until_quiet()
            options = self._options._replace(nodes=stage[0].rows[0].setup.nodes, kafka_listener=True)
            async with aclosing(Workloads(options, lambda row, outcome: None)) as brokers:
                for group in stage:
                    later.remove(group)
                    seconds = _SMOKE_SECONDS if options.smoke else group.seconds
                    with idle_polling() if group.idle_polling else nullcontext():
                        await self._measure_group(group, later, brokers.sharing_brokers(Workloads, seconds))

    async def _measure_group(self, group: Group, later: Sequence[Group], workloads: Workloads) -> None:
        smoke, now = self._options.smoke, time.monotonic()
        rounds = 1 if smoke else self._results.missing_rounds(group.rows)
        turns = Turns(group.rows, rounds, now + allowance(group, later, self._deadline - now))
        minimum = 0 if workloads.is_running("kafka") else NEW_JVM_WARM_UP[group.rows[0].setup.nodes]
        warm_up = 0 if smoke else max(group.warm_up, minimum)
        self._warm_up_left = {row: warm_up if needs_warm_jvm(row) else 0 for row in group.rows}
        try:
            while row := turns.next():
                run = await self._run(row, workloads)
                reason = rejection(row, run)
                self._save(row, run, reason)
                turns.record("" if smoke and reason in (BUSY, COLD) else reason, time.monotonic())
                if reason == BUSY:
                    await self._wait_until_quiet()
        finally:
            await self._remove_input()
        for row in turns.broken:
            await workloads.stop(row.system)  # the next group gets new brokers

    async def _run(self, row: Row, workloads: Workloads) -> Run:
        try:
            if row not in self._prepared:
                self._prepared[row] = workloads.samples(row)
                await self._next_sample(row)
            load, begin = OtherLoad(), time.monotonic()
            sample = {metric: round(value, 3) for metric, value in (await self._next_sample(row)).items()}
        except Exception as error:
            del self._prepared[row]
            return Run(measured_commit(), {}, 0, smoke=self._options.smoke, error=log_failure(error))
        other_cores, steal = round(load.cores(), 3), round(load.steal(), 3)
        warm_up = self._warm_up_left[row] > 0 or self._results.is_first_warm_run(row, sample)
        self._warm_up_left[row] -= time.monotonic() - begin
        return Run(measured_commit(), sample, other_cores, warm_up, self._options.smoke, steal=steal)

    async def _next_sample(self, row: Row) -> Sample:
        async with asyncio.timeout(self._hung_seconds):
            return await anext(self._prepared[row])

    async def _remove_input(self) -> None:
        while self._prepared:
            try:
                async with asyncio.timeout(self._hung_seconds):
                    await self._prepared.popitem()[1].aclose()
            except Exception as error:
                log_failure(error)

    def _save(self, row: Row, run: Run, reason: str) -> None:
        if run.commit != self._results.versions["commit"] and not run.smoke:
            raise CodeChanged
        self._results.add(row, run)
        save_json(self._results, self._path)
        shown = {line.metric for line in LINES if row in line.rows}
        shown |= {"compiler_cores"} if needs_warm_jvm(row) else set()
        figures = [f"{metric} {format_number(value)}" for metric, value in run.sample.items() if metric in shown]
        verdict = f"({reason}) {run.error}" if reason else ""
        load = f"other_cores {run.other_cores:.2f}  steal {run.steal:.2f}"
        self._log("  ".join([str(row), *figures, load, verdict]).strip())

    async def _wait_until_quiet(self) -> None:
        while not self._options.smoke:
            load = OtherLoad()
            await asyncio.sleep(_QUIET_SECONDS)
            if (cores := load.cores()) > MAX_OTHER_CORES:
                self._log(f"waiting, because other processes use {cores:.0%} of a core: {', '.join(load.busiest())}")
            elif (steal := load.steal()) > _MAX_IDLE_STEAL:
                self._log(f"waiting, because the hypervisor withholds {steal:.0%} of the CPU time")
            else:
                return

    def _log(self, text: str) -> None:
        print(f"{(time.monotonic() - self._begin) / 60:5.2f} min  {text}", file=sys.stderr, flush=True)
