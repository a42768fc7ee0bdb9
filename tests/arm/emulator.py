"""Sets up Debian's arm64 Python under `qemu-user`, and a cross-compiled FlyQ for it, inside the virtual environment."""

from __future__ import annotations

import importlib.metadata
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

from tests.support.commands import CHECKOUT
from tests.support.programs import debian
from tests.support.programs.arm_tools import COMPILER, EMULATOR

WORK = Path(sys.prefix, "arm")
SYSTEM = WORK / "system"
"""Debian's unpacked packages, and a virtual environment for their Python."""
PYTHON = SYSTEM / "venv/bin/python"
SITE = SYSTEM / "venv/lib/python3.11/site-packages"
TREE = WORK / "tree"
"""The compiled package, and links to the rest of the repository, so that no process imports the source tree's."""

DEBIAN_PACKAGES = ["python3.11", "libpython3.11-dev", "libstdc++6"]
TEST_PACKAGES = [
    "pytest", "pytest-asyncio", "pytest-xdist", "hypothesis", "uvloop", "aiokafka", "confluent-kafka", "kafka-python",
    "kio", "obstore", "opentelemetry-sdk", "prometheus-client", "pydantic",
]  # fmt: skip
GLIBC_MINOR = 36  # Debian 12's
PIP = sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check"
BUILD_SETTINGS = "_sysconfigdata__aarch64-linux-gnu"

# With package lists of its own, apt needs neither root nor a foreign architecture in dpkg.
APT_SETTINGS = """
#clear APT::Architectures;
#clear APT::Update::Post-Invoke;
#clear APT::Update::Post-Invoke-Success;
APT {{ Architecture "arm64"; Architectures {{ "arm64"; }}; Sandbox::User "root"; }};
Dir {{ State "{state}"; State::status "/dev/null"; Cache "{state}"; }};
"""


def run(*command: str | Path, **variables: str) -> None:
    if subprocess.run(command, env=os.environ | variables).returncode:
        sys.exit(f"this failed: {shlex.join(map(str, command))}")


def install() -> None:
    """Install the interpreter and the versions of its packages that this environment has, unless that is done."""
    versions = "\n".join(sorted({f"{found.name}=={found.version}" for found in importlib.metadata.distributions()}))
    inputs, installed = f"{WORK}\n{versions}\n{Path(__file__).read_text()}", SYSTEM / "installed"
    if installed.exists() and installed.read_text() == inputs:
        return
    print(f"installing Python for aarch64 in {SYSTEM}", flush=True)
    shutil.rmtree(SYSTEM, ignore_errors=True)
    PYTHON.parent.mkdir(parents=True)
    _unpack_debian()
    _write_launcher()
    _install_wheels(versions)
    (SITE / "flyq.pth").write_text(f"{TREE}\n")
    _compile_bytecode(SYSTEM / "usr/lib/python3.11")
    installed.write_text(inputs)


def _unpack_debian() -> None:
    with tempfile.TemporaryDirectory() as directory:
        state = Path(directory)
        for name in ("lists", "archives"):
            (state / name / "partial").mkdir(parents=True)
        (state / "apt.conf").write_text(APT_SETTINGS.format(state=state))
        apt = "apt-get", "-qq", "--config-file", state / "apt.conf"
        run(*apt, "update")
        run(*apt, "install", "--download-only", "--no-install-recommends", *DEBIAN_PACKAGES)
        debian.unpack(state / "archives", SYSTEM)


def _write_launcher() -> None:
    """The script becomes `sys.executable`, so child processes start without a binfmt_misc handler.

    It calls the dynamic loader, because QEMU's `-L` would also redirect the paths that the program opens.
    """
    libraries = [SYSTEM / name / "aarch64-linux-gnu" for name in ("lib", "usr/lib")]
    loader = [libraries[0] / "ld-linux-aarch64.so.1", "--library-path", ":".join(map(str, libraries))]
    emulator = [shutil.which(EMULATOR), "-cpu", "neoverse-n1"]  # a server's core; the default has every extension
    command = [*emulator, *loader, "--argv0", PYTHON, SYSTEM / "usr/bin/python3.11"]
    PYTHON.write_text(f'#!/bin/sh\nexec {shlex.join(map(str, command))} "$@"\n')
    PYTHON.chmod(0o755)
    (PYTHON.parents[1] / "pyvenv.cfg").write_text(f"home = {SYSTEM}/usr/bin\ninclude-system-site-packages = false\n")


def _install_wheels(versions: str) -> None:
    project = tomllib.loads((CHECKOUT / "pyproject.toml").read_text())["project"]
    platforms = ["manylinux2014", *(f"manylinux_2_{minor}" for minor in range(17, GLIBC_MINOR + 1))]
    with tempfile.TemporaryDirectory() as directory:
        (constraints := Path(directory, "constraints.txt")).write_text(versions)
        # For another platform, pip installs only wheels, and PySyncObj publishes none.
        run(*PIP, "wheel", "--constraint", constraints, "--wheel-dir", directory, "pysyncobj")
        run(
            *PIP, "install", "--constraint", constraints, "--find-links", directory, "--only-binary=:all:",
            *(f"--platform={name}_aarch64" for name in platforms),
            "--target", SITE, *project["dependencies"], *project["optional-dependencies"]["schema"], *TEST_PACKAGES,
        )  # fmt: skip


def _compile_bytecode(directory: Path) -> None:
    """It is the same on both processors, and slow to compile under emulation."""
    run(sys.executable, "-m", "compileall", "-q", directory)


def build() -> None:
    """Cross-compile the accelerator and the core. This interpreter does so with the other's build settings."""
    print("compiling FlyQ for aarch64, which can take minutes", flush=True)
    headers = [f"-I{SYSTEM}/usr/include/python3.11", "-idirafter", f"{SYSTEM}/usr/include"]
    with tempfile.TemporaryDirectory() as directory:
        shutil.copy(SYSTEM / f"usr/lib/python3.11/{BUILD_SETTINGS}.py", directory)
        run(
            sys.executable, CHECKOUT / "tools/build_core.py", "--output", TREE,
            CC=shlex.join([COMPILER, *headers]), PYTHONPATH=directory, _PYTHON_SYSCONFIGDATA_NAME=BUILD_SETTINGS,
        )  # fmt: skip
    _compile_bytecode(TREE / "flyq")
    for entry in CHECKOUT.iterdir():
        if entry.name != "flyq" and not entry.name.startswith(".") and not (TREE / entry.name).is_symlink():
            (TREE / entry.name).symlink_to(entry)
