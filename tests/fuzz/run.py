"""Fuzz the parsers with Atheris, one process per target. Exits with 1 if any target fails."""

from __future__ import annotations

import argparse
import math
import os
import secrets
import subprocess
import sys
import traceback
from concurrent.futures import ThreadPoolExecutor
from importlib.util import find_spec
from pathlib import Path

from tests.fuzz.checks import feed, hangs_found, limit_memory
from tests.fuzz.mutate import MOST
from tests.fuzz.target import Target
from tests.fuzz.targets import TARGETS

HERE = Path(__file__).parent
BY_NAME = {target.name: target for target in TARGETS}


def fuzz(target: Target, flags: list[str], directory: Path = HERE) -> bool:
    """Fuzz a target with these libFuzzer flags, print the result and return whether it passed."""
    corpus, found = directory / "corpus" / target.name, directory / "found"
    corpus.mkdir(parents=True, exist_ok=True)
    found.mkdir(exist_ok=True)
    for number, data in enumerate(target.seeds):
        (corpus / f"seed-{number}").write_bytes(data)
    command = [sys.executable, "-m", "tests.fuzz.worker", target.name, str(corpus), *flags]
    # The timeout catches hangs in native code, where Python's signal handlers do not run.
    command += [f"-artifact_prefix={found / target.name}.", f"-max_len={MOST}", "-timeout=60"]
    result = subprocess.run(command, cwd=HERE.parents[1], stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    lines = result.stdout.decode(errors="replace").splitlines()
    if result.returncode:
        print(f"{target.name}: FAILED", *lines[-60:], "Replay: python -m tests.fuzz.run --replay FILE", sep="\n")
    else:
        print(f"{target.name}: {lines[-1]}", flush=True)
    return result.returncode == 0


def replay(path: Path) -> int:
    """Run a saved input, whose file name starts with its target's name. Does not need Atheris."""
    limit_memory()
    with hangs_found():
        error = feed(BY_NAME[path.stem], path.read_bytes())
    if error is not None:
        traceback.print_exception(error)
    return int(error is not None)


def main() -> int:
    """Run the command line and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    until = parser.add_mutually_exclusive_group()
    until.add_argument("--seconds", type=float, default=60, help="for all targets together (default: %(default)s)")
    until.add_argument("--inputs", type=int, metavar="N", help="per target")
    parser.add_argument("--jobs", type=int, default=os.cpu_count() or 1, help="concurrent targets")
    parser.add_argument("--seed", type=int, default=secrets.randbits(30) + 1, help="(default: random)")
    parser.add_argument("--target", action="append", choices=BY_NAME)
    parser.add_argument("--replay", type=Path, metavar="FILE", help="run a saved input")
    options = parser.parse_args()
    if options.replay is not None:
        return replay(options.replay)
    if find_spec("atheris") is None:
        parser.error("Atheris is not installed; run: pip install -e '.[fuzz]'")
    targets = [BY_NAME[name] for name in options.target or BY_NAME]
    jobs = max(1, min(options.jobs, len(targets)))
    seconds = max(1, math.ceil(options.seconds * jobs / len(targets)))
    limit = f"-max_total_time={seconds}" if options.inputs is None else f"-runs={options.inputs}"
    print(f"seed {options.seed}", flush=True)
    try:
        with ThreadPoolExecutor(jobs) as pool:
            passed = list(pool.map(lambda target: fuzz(target, [limit, f"-seed={options.seed}"]), targets))
    except KeyboardInterrupt:
        return 130
    print(f"seed {options.seed}: {len(targets)} targets, {passed.count(False)} failed")
    return int(not all(passed))


if __name__ == "__main__":
    sys.exit(main())
