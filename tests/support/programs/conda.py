"""Gets programs from conda-forge with micromamba. Each package has its own directory, and nothing else changes."""

from __future__ import annotations

import fcntl
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest

PACKAGES = {
    "etcd": "etcd=3.4.16",
    "helm": "kubernetes-helm=4.2.0",
    "helm@3": "kubernetes-helm=3.19.0",
    "kube-apiserver": "kubernetes-server=1.34.3",
    "kube-controller-manager": "kubernetes-server=1.34.3",
    "kube-scheduler": "kubernetes-server=1.34.3",
    "kubectl": "kubernetes-client=1.34.3",
    "mysqld": "mysql-server=9.6.0",
    "oauth2-proxy": "oauth2-proxy=7.15.1",
    "postgres": "postgresql=18.6",
    "python": "python=3.15.1",
    "python@free-threaded": "python-freethreading=3.14.3",
    "python@shared-library": "python=3.14.8 libpython=3.14.8",
    "weed": "seaweedfs=4.18",
}
"""The pinned packages that provide each program. `@` marks another version of a program."""
CACHE = Path(os.environ.get("FLYQ_TEST_PROGRAMS") or Path(sys.prefix, "conda-programs"))
"""By default inside the virtual environment, so that `make clean` removes it."""
_PAUSES = (0, 5, 20)
"""The seconds to wait before each attempt to install a package."""
_ATTEMPT_SECONDS = 600
_failures: dict[Path, str] = {}
"""Why a directory could not be installed, so that later tests fail without repeating the attempts."""


def program(name: str) -> Path:
    """Return the path of a program in `PACKAGES`, installing it if needed.

    Skip the test if installing is not allowed or micromamba is missing. Fail it if micromamba cannot install.
    """
    if os.environ.get("FLYQ_TEST_PRIVILEGED") != "1":
        pytest.skip(f"installs {name} from conda-forge: set FLYQ_TEST_PRIVILEGED=1 to allow that")
    package = PACKAGES[name]
    prefix = CACHE / package.replace("=", "-").replace(" ", "-")
    complete = prefix / "complete"
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / f"{prefix.name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # Another test worker may be installing it.
        if not complete.exists():
            _install(package, prefix)
            complete.touch()
    return prefix / "bin" / name.partition("@")[0]


def _install(package: str, prefix: Path) -> None:
    if shutil.which("micromamba") is None:
        pytest.skip(f"this machine has no micromamba, which is needed to install {package} from conda-forge")
    if prefix not in _failures:
        errors = []
        for pause in _PAUSES:
            time.sleep(pause)
            if not (error := _attempt(package, prefix)):
                return
            errors.append(f"attempt {len(errors) + 1}: {error}")
        _failures[prefix] = "\n".join(errors)
    pytest.fail(f"cannot install {package} from conda-forge\n{_failures[prefix]}", pytrace=False)


def _attempt(package: str, prefix: Path) -> str:
    """Run micromamba once. Return how it failed and its output, or "" on success."""
    shutil.rmtree(prefix, ignore_errors=True)  # Left by an interrupted installation.
    downloads = prefix.with_name(f"{prefix.name}.downloads")
    command = ["micromamba", "create", "--yes", "--quiet", "--prefix", prefix, "--override-channels"]
    try:
        subprocess.run(
            [*command, "--channel", "conda-forge", *package.split()],
            env={**os.environ, "CONDA_PKGS_DIRS": str(downloads)},
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=True, timeout=_ATTEMPT_SECONDS,
        )  # fmt: skip
    except (subprocess.CalledProcessError, subprocess.TimeoutExpired) as error:
        return f"{error}\n{(error.output or b'').decode(errors='replace').strip()}"
    finally:
        shutil.rmtree(downloads, ignore_errors=True)
    return ""
