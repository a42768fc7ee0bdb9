"""Gets programs from conda-forge with micromamba. Each package has its own directory, and nothing else changes."""

from __future__ import annotations

import fcntl
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

PACKAGES = {
    "etcd": "etcd=3.4.16",
    "helm": "kubernetes-helm=4.2.0",
    "kube-apiserver": "kubernetes-server=1.34.3",
    "kube-controller-manager": "kubernetes-server=1.34.3",
    "kube-scheduler": "kubernetes-server=1.34.3",
    "kubectl": "kubernetes-client=1.34.3",
    "weed": "seaweedfs=4.18",
}
"""The pinned package that provides each program."""
CACHE = Path(os.environ.get("FLYQ_TEST_PROGRAMS") or Path(sys.prefix, "conda-programs"))
"""By default inside the virtual environment, so that `make clean` removes it."""


def program(name: str) -> Path:
    """Return the path of a program in `PACKAGES`, installing it if needed. Skip the test if that fails."""
    if os.environ.get("FLYQ_TEST_PRIVILEGED") != "1":
        pytest.skip(f"installs {name} from conda-forge: set FLYQ_TEST_PRIVILEGED=1 to allow that")
    package = PACKAGES[name]
    prefix = CACHE / package.replace("=", "-")
    complete = prefix / "complete"
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / f"{prefix.name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # Another test worker may be installing it.
        if not complete.exists():
            _install(package, prefix)
            complete.touch()
    return prefix / "bin" / name


def _install(package: str, prefix: Path) -> None:
    if shutil.which("micromamba") is None:
        pytest.skip(f"this machine has no micromamba, which is needed to install {package} from conda-forge")
    shutil.rmtree(prefix, ignore_errors=True)  # Left by an interrupted installation.
    downloads = prefix.with_name(f"{prefix.name}.downloads")
    command = ["micromamba", "create", "--yes", "--quiet", "--prefix", prefix, "--override-channels"]
    try:
        result = subprocess.run(
            [*command, "--channel", "conda-forge", package],
            env={**os.environ, "CONDA_PKGS_DIRS": str(downloads)},
            capture_output=True, text=True, check=False, timeout=600,
        )  # fmt: skip
    finally:
        shutil.rmtree(downloads, ignore_errors=True)
    if result.returncode:
        pytest.skip(f"cannot install {package} from conda-forge: {(result.stdout + result.stderr).strip()[-300:]}")
