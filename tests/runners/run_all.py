"""`make test-all` and `make release-check`: run jobs, and print their results and times, even if one fails."""

import os
import shlex
import subprocess
import sys
import time
from pathlib import Path
from typing import NamedTuple
from xml.etree import ElementTree

from tests.support.plugins.tiers import PARTS

REPORTS = Path("build/reports")
RELEASE = "release"
_RELEASE_CHAOS = "ARGS=--with tiered broker-settings undone-setting --without one-replica"


class Job(NamedTuple):
    """A call of `make`. `options` go to pytest, and are None if the job does not use it."""

    name: str
    arguments: list[str]
    options: str | None = ""


def plan(variables, *, for_release=False):
    """Return the jobs of each part, given the environment variables, which include those passed to `make`."""
    uses_wheel = variables.get("COMPILED") != "0" and variables.get("FLYQ_NO_EXTENSIONS", "") in ("", "0")
    installs_newest = variables.get("FLYQ_TEST_PRIVILEGED") == "1" and not variables.get("PYTHON")
    on_wheel, on_source = ["COMPILED=1", *["PYTHON=newest"] * installs_newest], ["COMPILED=0"]
    build_wheel = ["newest-wheel" if installs_newest else "compiled-wheel"] * uses_wheel

    def tier(name, job, *, compiled=uses_wheel, options=""):
        test = ["test", f"TIERS={name}"]
        if not compiled:
            return [Job(job, test + on_source, options)]
        return [
            Job(job, test + on_wheel, options),
            Job(f"{job}-interpreted", test + on_source, f"{options} --interpreted"),
        ]

    first_jobs = [
        Job("lint-and-build", ["--jobs=3", "--keep-going", *build_wheel, "lint", "docs"], None),
        *tier("fast", "fast", compiled=variables.get("COMPILED") == "1"),
    ]
    further_jobs = {
        1: [
            Job("without-accelerator", ["test-pure"]),
            Job("uvloop", ["test", "TIERS=", "FLYQ_TEST_LOOP=uvloop", *on_source], "tests/integration/broker"),
            *[Job("arm", ["test-arm", "PYTHON="])] * uses_wheel,
        ],
        2: [*[Job("fast-on-wheel", ["test", *on_wheel])] * uses_wheel, Job("debian", ["test-debian", "PYTHON="])],
        3: [Job("identity-providers", ["test-oauth"], None)],
    }
    parts = {"ci": first_jobs + tier("slow", "slow"), "extended": tier("extended", "extended")} | {
        str(part): tier("heavy", f"heavy-{part}", options=f"--part={part}") + further_jobs[part] for part in PARTS
    }
    if not for_release:
        return parts
    build = on_wheel if uses_wheel else on_source
    return {
        RELEASE: [
            *first_jobs,
            *tier("slow extended", "slow"),
            Job("releases", ["test", "TIERS=heavy", *build], "tests/compat"),
            Job("simulations", ["sim", *build], None),
            Job("chaos", ["chaos", "MINUTES=10", _RELEASE_CHAOS, *build], None),
        ]
    }


def run(job):
    """Return whether the job passed, and its line of the summary."""
    report = (REPORTS / f"{job.name}.xml").absolute()
    report.unlink(missing_ok=True)
    options = [] if job.options is None else [f"ARGS={job.options} --junitxml={shlex.quote(str(report))}"]
    print(f"\n{job.name}: make", shlex.join([*job.arguments, *options]), flush=True)
    began, busy = time.monotonic(), _busy_seconds()
    passed = subprocess.call(["make", "--no-print-directory", *job.arguments, *options]) == 0
    times = f"{(time.monotonic() - began) / 60:5.1f} min, {(_busy_seconds() - busy) / 60:5.1f} min of CPU"
    return passed, f"{job.name:22}{'passed' if passed else 'FAILED'} {times}{_counts(report)}"


def _busy_seconds():
    """Return the CPU time of the whole machine if possible, because fork servers and containers are not waited for."""
    try:
        user, nice, system, _, _, irq, softirq = map(int, Path("/proc/stat").read_text().split()[1:8])
    except OSError:
        return os.times().children_user + os.times().children_system
    return (user + nice + system + irq + softirq) / os.sysconf("SC_CLK_TCK")


def _counts(report):
    if not report.exists():
        return ""
    suite = ElementTree.parse(report).find("testsuite")  # noqa: S314 (pytest wrote it)
    names = ("tests", "failures", "errors", "skipped")
    return "".join(f", {suite.get(name)} {name}" for name in names if suite.get(name) != "0")


def main(names):
    parts = plan(os.environ, for_release=names == [RELEASE])
    if unknown := [name for name in names if name not in parts]:
        sys.exit(f"unknown PART {unknown[0]!r}; choose from {', '.join(parts)}")
    if os.environ.get("ARGS") or "TIERS" in os.environ:
        sys.exit('make test-all runs whole parts; to select tests, use make test TIERS="slow heavy" ARGS=...')
    if os.environ.get("COMPILED") == os.environ.get("FLYQ_NO_EXTENSIONS") == "1":
        sys.exit("COMPILED=1 and FLYQ_NO_EXTENSIONS=1 contradict each other; unset one")
    passed, lines = zip(*(run(job) for name in names or parts for job in parts[name]), strict=True)
    print("", *lines, sep="\n")
    if os.environ.get("FLYQ_TEST_PRIVILEGED") != "1":
        print("Without FLYQ_TEST_PRIVILEGED=1, the privileged tests were skipped and the newest Python was not used.")
    return 0 if all(passed) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
