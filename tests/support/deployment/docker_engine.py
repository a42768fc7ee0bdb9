"""A private Docker engine for a test, unpacked from Debian's packages without installing anything.

The engine has its own PID, mount and network namespaces (with their own firewall rules and ports) and directories. It
dies with the test process, however that process ends. Its network has no route out: a container reaches only other
containers and the test, and resolving the name of a stopped container fails after ten seconds.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from types import TracebackType

import pytest

from tests.support.network.netns import inside
from tests.support.plugins.once import BuildOnce
from tests.support.programs.debian import fetch_with_dependencies, require_packages, unpack
from tests.support.storage.loop_disk import require_privileges
from tests.support.storage.memory_directory import new_directory

START_SECONDS = 60.0
_PACKAGES = ("docker.io", "docker-compose")
_START_SCRIPT = """
set -e
ip link set lo up
mount -t overlay overlay -o "lowerdir=$1/root/usr:/usr" /usr
mount -t tmpfs tmpfs /run
mount -t tmpfs tmpfs /opt
mount -t tmpfs tmpfs "$1/data"
mkdir "$1/data/etc" "$1/data/work"
mount -t overlay overlay -o "lowerdir=/etc,upperdir=$1/data/etc,workdir=$1/data/work" /etc
exec tini -- dockerd --data-root="$1/data/docker" --exec-root="$1/data/exec" --pidfile="$1/data/pid" \
    --host="unix://$1/docker.sock" --cgroup-parent="/$2"
"""
"""Overlays the packages on /usr, as if installed, and starts the daemon.

The daemon's data is on tmpfs, so that it vanishes with the daemon and stopping a container does not sync a whole disk.
"""
_COMPOSE = """#!/bin/sh
PYTHONPATH="{root}/usr/lib/python3/dist-packages" exec /usr/bin/python3 "{program}" "$@"
"""


def require_engine() -> None:
    """Skip the test unless privileged tests are enabled and the machine can run a private engine."""
    require_privileges("unshare", "setpriv", "ip", "mount")
    require_packages("private Docker engine")
    probe = subprocess.run(
        ["unshare", "--net", "--mount", "--pid", "--fork", "mount", "-t", "tmpfs", "tmpfs", "/run"],
        capture_output=True, text=True, check=False,
    )  # fmt: skip
    if probe.returncode:
        pytest.skip(f"this machine does not allow network and mount namespaces: {probe.stderr.strip()}")


def _unpack_packages(directory: Path) -> None:
    fetch_with_dependencies(directory / "packages", _PACKAGES)
    unpack(directory / "packages", directory / "root")


class DockerEngine:
    """A context manager that runs the engine.

    `environment` holds the variables that `docker`, `docker-compose` and client libraries need to find it. With
    `build_once`, the engines of a test run download and unpack the packages only once.
    """

    def __init__(self, build_once: BuildOnce | None = None) -> None:
        self._build_once = build_once
        self.directory = new_directory("flyq-docker-")
        self._root = self.directory / "root"
        self._group = self.directory.name
        self._process: subprocess.Popen[bytes] | None = None
        programs = [self.directory / "bin", self._root / "usr" / "bin", "/usr/sbin", "/usr/bin"]
        self.environment = {
            "PATH": os.pathsep.join([*map(str, programs), os.environ["PATH"]]),
            "DOCKER_HOST": f"unix://{self.directory}/docker.sock",
            "DOCKER_CONFIG": str(self.directory / "client"),
            "DOCKER_BUILDKIT": "1",
            "TESTCONTAINERS_RYUK_DISABLED": "true",
        }

    def __enter__(self) -> DockerEngine:
        try:
            self._unpack()
            self._start()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def _unpack(self) -> None:
        if self._build_once is None:
            _unpack_packages(self.directory)
        else:
            shutil.copytree(self._build_once("docker", _unpack_packages) / "root", self._root, symlinks=True)
        program = shutil.which("docker-compose", path=self.environment["PATH"])
        compose = self.directory / "bin" / "docker-compose"
        compose.parent.mkdir()
        compose.write_text(_COMPOSE.format(root=self._root, program=program))
        compose.chmod(0o755)
        (compose.parent / "iptables").symlink_to("/usr/sbin/iptables-nft")  # Normally created at installation.

    def _start(self) -> None:
        directory = self.directory
        (directory / "data").mkdir()
        with (directory / "log").open("wb") as log:
            self._process = subprocess.Popen(
                ["setpriv", "--pdeathsig=KILL", "unshare", "--net", "--mount", "--pid", "--fork", "--kill-child",
                 "--mount-proc", "sh", "-c", _START_SCRIPT, "sh", directory, self._group],
                stdin=subprocess.DEVNULL, stdout=log, stderr=log, env={**os.environ, **self.environment},
            )  # fmt: skip
        deadline = time.monotonic() + START_SECONDS
        while self.docker("version", check=False).returncode:
            log_tail = (directory / "log").read_text()[-2000:]
            assert self._process.poll() is None, f"the Docker engine exited\n{log_tail}"
            assert time.monotonic() < deadline, f"no Docker engine within {START_SECONDS:g} s\n{log_tail}"
            time.sleep(0.05)

    def weigh_as(self, processes: int) -> None:
        """Give the containers the CPU share of this many processes. By default, all together have that of one."""
        for parent, name, unit in (("/sys/fs/cgroup/cpu", "cpu.shares", 1024), ("/sys/fs/cgroup", "cpu.weight", 100)):
            if (setting := Path(parent, self._group, name)).exists():
                setting.write_text(str(processes * unit))

    def docker(self, *arguments: str, check: bool = True, **options: object) -> subprocess.CompletedProcess[str]:
        """Run `docker`. With `check`, a failure raises `AssertionError` with the output."""
        result = subprocess.run(
            ["docker", *arguments], env={**os.environ, **self.environment}, capture_output=True, text=True, check=False,
            **options,
        )  # type: ignore[call-overload]  # fmt: skip
        assert result.returncode == 0 or not check, (
            f"docker {' '.join(arguments)}\n{result.stdout[-4000:]}{result.stderr[-4000:]}"
        )
        return result

    @contextlib.contextmanager
    def entered(self) -> Iterator[Mapping[str, str]]:
        """Move this thread into the engine's network namespace, where containers publish their ports."""
        assert self._process is not None
        with inside(f"/proc/{self._process.pid}/ns/net"):
            yield self.environment

    def close(self) -> None:
        """Kill the engine and remove its cgroups and files."""
        if self._process is not None and self._process.poll() is None:
            pid = self._process.pid
            for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
                os.kill(int(child), signal.SIGKILL)  # Killing a PID namespace's init kills all its processes.
            self._process.wait()
        for group in [*Path("/sys/fs/cgroup").glob(f"*/{self._group}"), Path("/sys/fs/cgroup", self._group)]:
            for directory, _, _ in os.walk(group, topdown=False):
                os.rmdir(directory)
        shutil.rmtree(self.directory)
