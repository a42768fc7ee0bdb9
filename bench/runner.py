"""Run cases interleaved (A B C A B C ...), so that changes in machine load affect all of them equally.

A workload has one provider of cases per system. A provider keeps its broker, if any, running while the workload is
measured. If a system cannot run on this machine, its provider raises `Unavailable`, and the system is skipped with the
reason.
"""

from __future__ import annotations

import gc
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Container, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from typing import NamedTuple

from bench.options import Options
from bench.rows import Figure, Key, Row, make_rows

LEFT_OUT = " is left out: "
"""In a line of progress, between what and why."""


class Unavailable(Exception):
    """A system cannot be measured here; the message says why."""


class Case(NamedTuple):
    """Something to measure: `run` does it once. `warm_up`: so many first runs are not counted."""

    key: Key
    run: Callable[[], Awaitable[Sequence[Figure]]]
    warm_up: int = 1


class Provider(NamedTuple):
    """Where the cases of one system for one workload come from."""

    workload: str
    system: str
    cases: Callable[[Options], AbstractAsyncContextManager[list[Case]]]


Progress = Callable[[str], None]


async def run_workload(
    workload: str, providers: Sequence[Provider], options: Options, progress: Progress, done: Container[Key] = ()
) -> AsyncIterator[Row]:
    """Measure a workload, but for the cases that are `done`; rows come when all its repetitions are done."""
    os.sync()  # the files of the workload before are gone: let the disk finish with them
    async with AsyncExitStack() as stack:
        cases: list[Case] = []
        for provider in providers:
            if provider.workload != workload or provider.system not in options.systems:
                continue
            try:
                cases += await stack.enter_async_context(provider.cases(options))
            except Unavailable as reason:
                progress(f"{workload} x{options.nodes}: {provider.system}{LEFT_OUT}{reason}")
        cases = [case for case in cases if case.key not in done]
        found = await interleave(cases, options.runs, progress, warm_up=not options.quick)
    for case, repetitions in zip(cases, found, strict=True):
        for row in make_rows(case.key, repetitions):
            yield row


async def interleave(
    cases: Sequence[Case], runs: int, progress: Progress, *, warm_up: int = 1
) -> list[list[Sequence[Figure]]]:
    """Every case `runs` times, in turns. Returns the repetitions of each case: none of one that turned out to be
    `Unavailable`."""
    found: list[list[Sequence[Figure]]] = [[] for _ in cases]
    left_out: set[int] = set()
    before = max((case.warm_up for case in cases), default=0) if warm_up else 0
    for run in range(1 - before, runs + 1):
        for at, case in enumerate(cases):
            if at in left_out or run <= -case.warm_up:
                continue
            try:
                figures = await _once(case, f"{run}/{runs}" if run > 0 else "warm-up", progress)
            except Unavailable as reason:
                key = case.key
                progress(f"{key.workload} x{key.nodes} {key.durability}: {key.system} {key.client}{LEFT_OUT}{reason}")
                left_out.add(at)
                found[at].clear()
            else:
                found[at] += [figures] if run > 0 else []
    return found


async def _once(case: Case, which: str, progress: Progress) -> Sequence[Figure]:
    os.sync()  # what others left unwritten is not this case's burden
    gc.collect()  # nor is their garbage; the collector itself runs as usual
    figures = await case.run()
    key = case.key
    shown = "  ".join(f"{figure.metric} {figure.value:,.4g}" for figure in figures)
    progress(f"{key.workload} {key.system} {key.client} {key.durability} {which}: {shown}")
    return figures
