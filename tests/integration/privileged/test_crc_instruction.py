"""The accelerator's CRC-32C on other processors, with Debian's cross-compiler and `qemu-user`."""

from __future__ import annotations

import ast
import random
import subprocess
from pathlib import Path

import pytest
from fastcrc.crc32 import iscsi as crc32c

from tests.support.commands import ROOT
from tests.support.programs.arm_tools import COMPILER, EMULATOR, provide

pytestmark = [pytest.mark.privileged, pytest.mark.heavy, pytest.mark.interpreted]

DATA = random.Random(0).randbytes(2100)
MAIN = """
#include <stdio.h>

int main(void) {
    static uint8_t data[2100];
    if (fread(data, 1, sizeof data, stdin) != sizeof data) return 1;
    if (!has_crc_instruction()) return printf("absent\\n") < 0;
    for (int start = 0; start < 8; start++)
        for (size_t size = 0; size <= 2048; size++) printf("%u\\n", crc_by_instruction(data + start, size));
    return 0;
}
"""
# Every Arm processor that QEMU emulates has the instruction, so the kernel's answer is changed instead.
HIDE_THE_INSTRUCTION = """
#include <asm/hwcap.h>
#include <sys/auxv.h>
#define getauxval(type) ((type) == AT_HWCAP ? getauxval(type) & ~HWCAP_CRC32 : getauxval(type))
"""


@pytest.fixture(scope="module", autouse=True)
def programs() -> None:
    if missing := provide():
        pytest.skip(missing)


def run_on_arm(directory: Path, *flags: str, prelude: str = "") -> list[str]:
    """Compile the C code of `_crc.pxd`, and return the lines that `MAIN` prints."""
    literal = (ROOT / "flyq/host/_crc.pxd").read_text().partition("cdef extern from *:")[2].split('"""')[1]
    source = prelude + ast.literal_eval(f'"""{literal}"""') + MAIN
    program = directory / "crc"
    command = [COMPILER, "-Wall", "-Werror", "-static", *flags, "-xc", "-", "-o", program]
    subprocess.run(command, input=source, text=True, check=True)
    return subprocess.check_output([EMULATOR, "-cpu", "cortex-a53", program], input=DATA).decode().split()


@pytest.mark.parametrize("target", ["armv8-a", "armv8.1-a"], ids=["optional", "required"])
@pytest.mark.parametrize("optimization", ["-O1", "-O2"])
def test_the_checksums_on_arm_are_those_of_fastcrc(tmp_path: Path, target: str, optimization: str) -> None:
    expected = [str(crc32c(DATA[start : start + size])) for start in range(8) for size in range(2049)]
    assert run_on_arm(tmp_path, f"-march={target}", optimization) == expected


def test_an_arm_processor_without_the_instruction_is_recognized(tmp_path: Path) -> None:
    assert run_on_arm(tmp_path, "-march=armv8-a", "-O2", prelude=HIDE_THE_INSTRUCTION) == ["absent"]
