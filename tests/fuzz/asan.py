"""Fuzz the compiled modules under AddressSanitizer and UndefinedBehaviorSanitizer. Requires GCC."""

from __future__ import annotations

import argparse
import os
import secrets
import shutil
import subprocess
import sys
import tempfile
import time
from itertools import chain, islice
from pathlib import Path
from random import Random

from flyq.host import accelerator, buffers
from tests.fuzz.checks import feed
from tests.fuzz.mutate import Mutator
from tests.fuzz.target import Target
from tests.fuzz.targets.compiled import SANITIZED

ROOT = Path(__file__).parents[2]
FOUND = Path(__file__).parent / "found"
# Python's own flags include -fwrapv, which would hide signed overflow.
CFLAGS = "-Og -g1 -fno-wrapv -fsanitize=address,signed-integer-overflow,bounds -fno-sanitize-recover=all"


def runtime() -> str | None:
    """Return the path of GCC's AddressSanitizer library, if it is installed."""
    if shutil.which("gcc") is None:
        return None
    path = subprocess.check_output(["gcc", "-print-file-name=libasan.so"], text=True).strip()
    return path if os.path.isabs(path) else None


def fuzz(target: Target, seed: int, inputs: int | None, seconds: float) -> None:
    """Feed the seeds, their truncations and random mutations. The current input is on disk in case of a crash."""
    seal = target.seal or bytes
    truncated = (seal(data[:end]) for data in target.seeds for end in range(min(len(data), 300)))
    mutated = iter(Mutator(Random(f"{target.name} {seed}"), target, target.seeds).next, None)
    current, deadline, count = Path(f"{target.name}.asan-{seed}"), time.monotonic() + seconds, 0
    with current.open("wb") as file:
        for data in chain(target.seeds, truncated, islice(mutated, inputs)):
            os.pwrite(file.fileno(), data, 0)
            file.truncate(len(data))
            if (error := feed(target, data)) is not None:
                raise error
            count += 1
            if inputs is None and time.monotonic() > deadline:
                break
    current.unlink()
    print(f"{target.name}: {count} inputs", flush=True)


def build_and_run(library: str, arguments: list[str]) -> int:
    """Run this module again, on a copy of the package with instrumented modules."""
    with tempfile.TemporaryDirectory(prefix="flyq-asan-") as work:
        ignored = shutil.ignore_patterns("*.so", "*.sources", "*.pyc.*")
        shutil.copytree(ROOT / "flyq", Path(work, "flyq"), ignore=ignored)
        build = [sys.executable, ROOT / "tools/build_accelerator.py", "--output", work]
        subprocess.run(build, env=os.environ | {"CC": "gcc", "CFLAGS": CFLAGS}, check=True)
        environment = os.environ | {
            "LD_PRELOAD": library,
            "ASAN_OPTIONS": "detect_leaks=0",
            "PYTHONMALLOC": "malloc",  # the sanitizer cannot see the blocks of Python's own allocator
            "PYTHONPATH": os.pathsep.join([work, str(ROOT)]),
            "FLYQ_NO_EXTENSIONS": "0",
        }
        command = [sys.executable, "-m", "tests.fuzz.asan", "--instrumented", *arguments]
        result = subprocess.run(command, cwd=work, env=environment)
        for failed in Path(work).glob("*.asan-*"):
            FOUND.mkdir(exist_ok=True)
            print(f"FAILED; the input is in {shutil.copy(failed, FOUND)}")
        return int(result.returncode != 0)


def main() -> int:
    """Run the command line and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    until = parser.add_mutually_exclusive_group()
    until.add_argument("--seconds", type=float, default=60, help="for all targets together (default: %(default)s)")
    until.add_argument("--inputs", type=int, metavar="N", help="mutations per target")
    parser.add_argument("--seed", type=int, default=secrets.randbits(30), help="(default: random)")
    parser.add_argument("--instrumented", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if not options.instrumented:
        return build_and_run(runtime() or parser.error("GCC with libasan is not installed"), sys.argv[1:])
    assert accelerator.ENABLED, accelerator.UNAVAILABLE
    assert b"__asan_init" in Path(buffers.__file__).read_bytes()
    print(f"seed {options.seed}", flush=True)
    for target in SANITIZED:
        fuzz(target, options.seed, options.inputs, options.seconds / len(SANITIZED))
    return 0


if __name__ == "__main__":
    sys.exit(main())
