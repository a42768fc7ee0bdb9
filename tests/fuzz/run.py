"""Fuzz the parsers with Atheris, one process per target. Exits with 1 if any target fails."""

from __future__ import annotations

import argparse
import io
import logging
import math
import os
import secrets
import sys
import traceback
from contextlib import nullcontext, redirect_stderr
from itertools import count
from multiprocessing import get_context
from multiprocessing.connection import wait
from pathlib import Path
from random import Random

try:
    import atheris
except ImportError:
    atheris = None

# Instrumenting takes seconds, so it is done once, before forking.
with atheris.instrument_imports(include=["flyq"]) if atheris else nullcontext(), redirect_stderr(io.StringIO()):
    from tests.fuzz.checks import detect_hangs, feed, limit_memory
    from tests.fuzz.mutate import MAX_INPUT_BYTES, Mutator
    from tests.fuzz.target import Target
    from tests.fuzz.targets import TARGETS

HERE = Path(__file__).parent
FOUND = HERE / "found"
BY_NAME = {target.name: target for target in TARGETS}


def fuzz(target: Target, arguments: list[str]) -> None:
    """Run libFuzzer, which ends the process."""
    inputs = count()

    def mutate(data: bytes, max_size: int, seed: int) -> bytes:
        random = Random(seed)
        if target.tree is not None and random.random() < 0.5:
            return Mutator(random, target, [data]).next()[:max_size]
        data = atheris.Mutate(data, max_size)
        return target.seal(data)[:max_size] if target.seal is not None and random.random() < 0.9 else data

    def run(data: bytes) -> None:
        if next(inputs) % 1000 == 0:  # The limit is for single inputs, not for caches and the corpus.
            limit_memory()
        if (error := feed(target, data)) is not None:
            raise AssertionError(f"{target.name} raised {error!r}") from error

    logging.disable()
    atheris.Setup([sys.argv[0], *arguments], run, custom_mutator=mutate)
    with detect_hangs():
        atheris.Fuzz()


def _child(target: Target, flags: list[str]) -> None:
    corpus = HERE / "corpus" / target.name
    corpus.mkdir(parents=True, exist_ok=True)
    for number, data in enumerate(target.seeds):
        (corpus / f"seed-{number}").write_bytes(data)
    with (FOUND / f"{target.name}.log").open("wb") as log:
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)
    # The timeout catches hangs in native code, where Python's signal handlers do not run.
    fuzz(
        target,
        [str(corpus), f"-artifact_prefix={FOUND / target.name}.", f"-max_len={MAX_INPUT_BYTES}", "-timeout=60", *flags],
    )


def campaign(targets: list[Target], flags: list[str], jobs: int) -> int:
    """Fuzz `jobs` targets at a time with these libFuzzer flags. Returns how many failed."""
    FOUND.mkdir(exist_ok=True)
    waiting, running, failed = targets[::-1], {}, 0
    while waiting or running:
        while waiting and len(running) < jobs:
            target = waiting.pop()
            process = get_context("fork").Process(target=_child, args=(target, flags), name=target.name, daemon=True)
            process.start()
            running[process.sentinel] = process
        process = running.pop(wait(running)[0])
        process.join()
        lines = (FOUND / f"{process.name}.log").read_text(errors="replace").splitlines()
        if process.exitcode:
            failed += 1
            print(f"{process.name}: FAILED", *lines[-60:], "Replay: python -m tests.fuzz.run --replay FILE", sep="\n")
        else:
            print(f"{process.name}: {lines[-1]}", flush=True)
    return failed


def replay(path: Path) -> int:
    """Run a saved input, whose file name starts with its target's name. Does not need Atheris."""
    limit_memory()
    with detect_hangs():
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
    if atheris is None:
        parser.error("Atheris is not installed; run: pip install -e '.[fuzz]'")
    targets = [BY_NAME[name] for name in options.target or BY_NAME]
    jobs = max(1, min(options.jobs, len(targets)))
    seconds = max(1, math.ceil(options.seconds * jobs / len(targets)))
    limit = f"-max_total_time={seconds}" if options.inputs is None else f"-runs={options.inputs}"
    print(f"seed {options.seed}", flush=True)
    try:
        failed = campaign(targets, [limit, f"-seed={options.seed}"], jobs)
    except KeyboardInterrupt:
        return 130
    print(f"seed {options.seed}: {len(targets)} targets, {failed} failed")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main())
