"""A short run of every fuzz target, the same each time; `make fuzz` runs them for longer."""

from __future__ import annotations

import re
import subprocess
import sys
from contextlib import suppress
from cProfile import Profile
from importlib.util import find_spec
from pathlib import Path
from random import Random
from unittest.mock import patch

import pytest

from flyq.host import accelerator
from tests.fuzz import checks
from tests.fuzz.checks import Hang, detect_hangs, feed
from tests.fuzz.mutate import Mutator
from tests.fuzz.target import Target
from tests.fuzz.targets import TARGETS
from tests.support.seed import SEED

ROOT = Path(__file__).parents[2]
PRODUCT = ROOT / "flyq"
INPUTS = 200
_PARSER = re.compile(rb"\ndef (_?(?:decode|parse)(?:_\w+)?)\(")


@pytest.mark.interpreted
def test_every_parser_has_a_target() -> None:
    with Profile(builtins=False) as profile:
        for target in TARGETS:
            for data in target.seeds:
                target.run(data)
    called = {(entry.code.co_filename, entry.code.co_qualname) for entry in profile.getstats()}
    parsers = {
        (str(module), name.decode())
        for module in PRODUCT.rglob("*.py")
        # The profiler does not see compiled code. `make test-pure` runs this test on all modules.
        if not (accelerator.ENABLED and module.with_suffix(".pxd").exists())
        for name in _PARSER.findall(module.read_bytes())
    }
    assert len(parsers) > 50
    missing = parsers - called
    assert not missing, f"no seed input of any target reaches {sorted(missing)}"


@pytest.mark.parametrize("target", TARGETS, ids=lambda target: target.name)
def test_mutated_inputs_raise_only_allowed_errors(target: Target) -> None:
    mutator = Mutator(Random(f"{target.name} {SEED}"), target, target.seeds)
    with patch.object(checks, "HANG_SECONDS", 30), detect_hangs():
        for _ in range(INPUTS):
            data = mutator.next()
            assert feed(target, data) is None, data.hex()


def test_an_input_that_hangs_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    def parse(data: bytes) -> None:
        while True:
            with suppress(Exception):
                int(data)

    monkeypatch.setattr(checks, "HANG_SECONDS", 0.01)
    with detect_hangs():
        assert isinstance(feed(Target("planted", parse, []), b""), Hang)


def test_a_large_allocation_is_found() -> None:
    program = "from tests.fuzz.checks import *; limit_memory(); bytes(30 << 20); print('ok'); bytes(70 << 20)"
    result = subprocess.run([sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True)
    assert result.stdout == "ok\n" and "MemoryError" in result.stderr


_PLANTED = """
import sys, atheris
from tests.fuzz.target import Target, seal_end
from tests.fuzz.run import fuzz

@atheris.instrument_func
def parse(data):
    if len(data) > 8 and data == seal_end(data) and data[0] == 70 and data[1] == 76 and data[2] == 89:
        raise KeyError

fuzz(Target("planted", parse, [], seal=seal_end), sys.argv[1:])
"""


@pytest.mark.interpreted
@pytest.mark.heavy
@pytest.mark.skipif(find_spec("atheris") is None, reason="needs the fuzz extra")
def test_atheris_finds_a_bug_behind_a_checksum(tmp_path: Path) -> None:
    flags = ["-seed=1", "-runs=2000000", "-max_len=16", f"-exact_artifact_path={tmp_path}/input"]
    result = subprocess.run([sys.executable, "-c", _PLANTED, *flags], cwd=ROOT, capture_output=True)
    assert result.returncode and (tmp_path / "input").read_bytes().startswith(b"FLY")
