"""Debian's cross-compiler and emulator for 64-bit Arm."""

from __future__ import annotations

import os
import shutil

from tests.support.programs.debian import install

COMPILER = "aarch64-linux-gnu-gcc"
EMULATOR = "qemu-aarch64"
PACKAGES = {COMPILER: ["gcc-aarch64-linux-gnu", "libc6-dev-arm64-cross"], EMULATOR: ["qemu-user"]}


def provide() -> str:
    """Install the missing programs if that is allowed. Return what is still missing, or an empty string."""
    if os.environ.get("FLYQ_TEST_PRIVILEGED") == "1":
        for program, packages in PACKAGES.items():
            for package in () if shutil.which(program) else packages:
                install(package)
    missing = [program for program in PACKAGES if not shutil.which(program)]
    packages = [package for program in missing for package in PACKAGES[program]]
    return f"there is no {' and no '.join(missing)}; apt-get install {' '.join(packages)}" if missing else ""
