"""The recorded runs, and the rules that decide which of them may be published."""

from __future__ import annotations

import statistics
from collections import Counter
from collections.abc import Iterable
from typing import Any, NamedTuple

import msgspec

from bench.headline.meter import Sample
from bench.headline.plan import Row

RUNS = 3
MAX_OTHER_CORES = 0.15
"""The CPU use of other processes, averaged over a run, above which the machine was busy."""
MAX_COMPILER_CORES = {1: 0.15, 3: 0.3}
"""The CPU use of all JIT compilers in the timed section above which the JVMs were cold, by cluster size."""

FAILED, WARM_UP, BUSY, COLD = "failed", "warm-up", "busy machine", "cold JVM"


class Run(msgspec.Struct, omit_defaults=True):
    """One attempt to measure a row. For `commit`, see `measured_commit`."""

    commit: str
    sample: Sample
    other_cores: float
    warm_up: bool = False
    smoke: bool = False
    error: str = ""
    steal: float = 0
    """The share of CPU time that a hypervisor withheld. It rejects no run, because a high flush rate raises it."""


class Figure(NamedTuple):
    """A metric over the runs that count."""

    median: float
    low: float
    high: float


def needs_warm_jvm(row: Row) -> bool:
    return row.system == "kafka" and row.action != "start"


def is_compiling(row: Row, sample: Sample) -> bool:
    return needs_warm_jvm(row) and sample.get("compiler_cores", float("inf")) > MAX_COMPILER_CORES[row.setup.nodes]


def rejection(row: Row, run: Run) -> str:
    """Return why a run does not count, or an empty string. The measured speed plays no part."""
    if run.error:
        return FAILED
    if run.warm_up:
        return WARM_UP
    if run.other_cores > MAX_OTHER_CORES:
        return BUSY
    if is_compiling(row, run.sample):
        return COLD
    return ""


class Results(msgspec.Struct, omit_defaults=True):
    """Every attempt, including the rejected ones, by row name and in order."""

    machine: dict[str, Any]
    versions: dict[str, str]
    runs: dict[str, list[Run]] = {}

    def add(self, row: Row, run: Run) -> None:
        self.runs.setdefault(str(row), []).append(run)

    def has(self, rows: Iterable[Row]) -> bool:
        return all(str(row) in self.runs for row in rows)

    def is_first_warm_run(self, row: Row, sample: Sample) -> bool:
        """Whether the JVMs were compiling until this run, which may therefore be only a pause in their work."""
        runs = self.runs.get(str(row))
        return bool(runs and is_compiling(row, runs[-1].sample) and not is_compiling(row, sample))

    def samples(self, row: Row) -> list[Sample]:
        """Return the samples that count. A row has more than `RUNS` if its group was measured again."""
        return [run.sample for run in self.runs.get(str(row), []) if not run.smoke and not rejection(row, run)]

    def missing_rounds(self, rows: Iterable[Row]) -> int:
        return max(RUNS - min(len(self.samples(row)) for row in rows), 0)

    def figure(self, row: Row, metric: str) -> Figure:
        values = [sample[metric] for sample in self.samples(row)]
        return Figure(statistics.median(values), min(values), max(values))

    def refusals(self, required: Iterable[Row]) -> list[str]:
        """Return the reasons not to publish these results. Each row in `required` must have `RUNS` runs that count."""
        runs = [run for runs in self.runs.values() for run in runs]
        commits = sorted({self.versions["commit"], *(run.commit for run in runs)})
        checks = {
            f"the runs are from several commits: {', '.join(commits)}": len(commits) > 1,
            "the measured code is not committed": any(commit.endswith(("+", "-")) for commit in commits),
            "the results include smoke runs": any(run.smoke for run in runs),
            "the accelerator is off": self.versions["accelerator"] != "on",
        }
        return [reason for reason, applies in checks.items() if applies] + self.shortfalls(required)

    def shortfalls(self, rows: Iterable[Row]) -> list[str]:
        """Describe each of these rows that has too few runs that count."""
        reasons = []
        for row in rows:
            if (count := len(self.samples(row))) < RUNS:
                rejected = Counter(rejection(row, run) for run in self.runs.get(str(row), []))
                causes = "".join(f"; {cause}: {number}" for cause, number in rejected.items() if cause)
                reasons.append(f"{row} has {count} of {RUNS} runs{causes}")
        return reasons
