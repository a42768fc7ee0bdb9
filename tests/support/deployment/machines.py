"""Linux machines for following the manual: each runs systemd and sshd in its own namespaces and root directory.

A machine has Python and, read-only, the programs in /usr. It sees no other file of the real machine, and reaches only
the other machines of its `Network`. `USER` may log in as root on each. Needs root and Debian's packages.
"""

from __future__ import annotations

import contextlib
import importlib.metadata
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from tests.support.network.netns import Network
from tests.support.programs import debian

USER, _UID = "ann", 1000
TIMEOUT = 300
_PYTHON_PATH = "PYTHONPATH=/shared/dependencies"
_VARIABLES = ("PATH=/usr/local/bin:/usr/sbin:/usr/bin", "LANG=C.UTF-8", _PYTHON_PATH)
_TARGETS = ("sysinit", "basic", "network-online", "shutdown")
_ETC = {
    "passwd": (
        "root:x:0:0::/root:/bin/bash\n"
        "sshd:x:100:65534::/run/sshd:/bin/false\n"
        f"{USER}:x:{_UID}:{_UID}::/home/{USER}:/bin/bash\n"
    ),
    "group": f"root:x:0:\n{USER}:x:{_UID}:\nnogroup:x:65534:\n",
    "shadow": "root:*:::::::\n",
    "login.defs": "",
    "hosts": "127.0.0.1 localhost\n",
    "os-release": "ID=linux\n",
    "ld.so.conf": "/usr/local/lib\n",
    "pip.conf": "[global]\nno-index = true\ndisable-pip-version-check = true\n",
    "ssh/ssh_config": "StrictHostKeyChecking accept-new\nLogLevel ERROR\nKexAlgorithms curve25519-sha256\n",
    "ssh/sshd_config": f"HostKey /etc/ssh/key\nSubsystem sftp internal-sftp\nSetEnv {' '.join(_VARIABLES)}\n",
    **{f"systemd/system/{name}.target": "[Unit]\nDefaultDependencies=no\n" for name in _TARGETS},
    "systemd/system/multi-user.target": "[Unit]\nWants=ssh.service\n",
    "systemd/system/ssh.service": "[Service]\nExecStart=/usr/sbin/sshd -D -e\nRuntimeDirectory=sshd\n",
    "systemd/system/service.d/test.conf": (
        f"[Service]\nStandardOutput=append:/var/log/%N.log\nEnvironment={_PYTHON_PATH}\n"
    ),
}


@contextlib.contextmanager
def memory_disk(directory: Path) -> Iterator[Path]:
    """Yield `directory` with a tmpfs, which creates and deletes the machines' many files much faster than a disk."""
    directory.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "tmpfs", directory], check=True)
    try:
        yield directory
    finally:
        subprocess.run(["umount", "--lazy", directory], check=True)


def build_image(directory: Path, *extras: str) -> None:
    """Fill `directory` with the files that machines share, including FlyQ's dependencies with these extras."""
    debian.require_packages("sshd")
    debian.fetch_with_dependencies(directory / "packages", ["openssh-server", "systemd"])
    debian.unpack(directory / "packages", directory)
    for name in ("bin", "lib", "sbin"):  # These are links into /usr.
        if (directory / name).is_dir():
            shutil.copytree(directory / name, directory / "usr" / name, symlinks=True, dirs_exist_ok=True)
    (directory / "usr").mkdir(exist_ok=True)
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", directory / "key"], check=True)
    for dependency in _dependencies("flyq", set(extras)):
        for name in {file.parts[0] for file in dependency.files} - {"..", "__pycache__"}:
            source, target = dependency.locate_file(name), directory / "shared/dependencies" / name
            target.parent.mkdir(parents=True, exist_ok=True)
            if not target.exists():
                (shutil.copytree if source.is_dir() else shutil.copy)(source, target)
    # Every user may cache bytecode there, or each command would compile these modules again.
    subprocess.run(["chmod", "-R", "a+rwX", directory / "shared"], check=True)


def _dependencies(name: str, extras: set[str]) -> Iterator[importlib.metadata.Distribution]:
    for required in map(Requirement, importlib.metadata.requires(name) or ()):
        if not required.marker or any(required.marker.evaluate({"extra": extra}) for extra in ("", *extras)):
            yield importlib.metadata.distribution(required.name)
            yield from _dependencies(required.name, required.extras)


def _own_cgroup() -> Path:
    """Return this process's directory in the unified hierarchy."""
    mounts = [line.split() for line in Path("/proc/self/mounts").read_text().splitlines()]
    points = [point for _, point, kind, *_ in mounts if kind == "cgroup2"]
    if not points:
        pytest.skip("systemd needs cgroup v2")
    return Path(points[0] + Path("/proc/self/cgroup").read_text().rpartition("0::")[2].strip())


class Machine:
    """A new machine with the address that ends in `number`. Its files are below `root`."""

    def __init__(self, directory: Path, image: Path, network: Network, number: int) -> None:
        self.root = Path(tempfile.mkdtemp(prefix=f"machine-{number}-", dir=directory))
        self._cleanup = contextlib.ExitStack()
        self._write_files(image)
        try:
            namespace = self._cleanup.enter_context(network.extra_host(number))
            self._boot(image, namespace, f"machine-{number}")
        except BaseException:
            self.destroy()
            raise

    def _write_files(self, image: Path) -> None:
        self.root.chmod(0o755)
        for name in ("usr", "shared", "dev", "proc", "sys", "run", "mnt", "opt", "var/lib", "var/log"):
            (self.root / name).mkdir(parents=True)
        for name in ("tmp", "var/tmp"):
            (self.root / name).mkdir()
            (self.root / name).chmod(0o1777)
        for name in ("bin", "sbin", "lib", "lib64"):
            (self.root / name).symlink_to(f"usr/{name}")
        for name, text in _ETC.items():
            self.write(f"/etc/{name}", text.encode())
        self.write("/etc/ssh/key", (image / "key").read_bytes(), 0o600)
        self.write("/root/.ssh/authorized_keys", (image / "key.pub").read_bytes())
        self.write(f"/home/{USER}/.ssh/id_ed25519", (image / "key").read_bytes(), 0o600)
        subprocess.run(["chown", "-R", f"{_UID}:{_UID}", self.root / "home" / USER], check=True)

    def write(self, path: str, content: bytes, mode: int = 0o644) -> None:
        file = self.root / path.lstrip("/")
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(content)
        file.chmod(mode)

    def _boot(self, image: Path, namespace: str, name: str) -> None:
        cgroup = _own_cgroup() / namespace
        cgroup.mkdir()
        self._cleanup.callback(_remove_cgroup, cgroup)
        command = [
            "sh", "-ec", 'echo $$ > "$0/cgroup.procs"; exec "$@"', cgroup,
            "setpriv", "--pdeathsig=KILL",  # so that the machine never outlives pytest
            "nsenter", f"--net=/run/netns/{namespace}",
            "unshare", "--mount", "--uts", "--ipc", "--cgroup", "--pid", "--kill-child",
            "sh", Path(__file__).with_name("boot_machine.sh"), self.root, name, image, sys.base_prefix,
        ]  # fmt: skip
        with (self.root / "var/log/boot.log").open("w") as log:
            parent = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self._cleanup.callback(parent.wait)
        self._cleanup.callback(parent.kill)
        deadline = time.monotonic() + TIMEOUT
        while "Server listening on 0.0.0.0" not in self.log("ssh"):
            assert parent.poll() is None and time.monotonic() < deadline, self.log("boot") + self.log("ssh")
            time.sleep(0.05)
        self._pid = int(Path(f"/proc/{parent.pid}/task/{parent.pid}/children").read_text())
        # `unshare` exits once process 1 has, which is after all other processes of the machine.
        self._cleanup.callback(parent.wait)
        self._cleanup.callback(os.kill, self._pid, signal.SIGKILL)

    def destroy(self) -> None:
        """Kill every process and disconnect the machine. This can be repeated."""
        self._cleanup.close()

    def log(self, service: str) -> str:
        """Return a service's output so far."""
        path = self.root / f"var/log/{service}.log"
        return path.read_text() if path.exists() else ""

    def command(self, user: str, script: str) -> list[str]:
        """Return the arguments that run a script as `user`, in the home directory, until its first error."""
        home, uid = ("/root", 0) if user == "root" else (f"/home/{user}", _UID)
        return [
            "nsenter", f"--target={self._pid}", "--all", f"--setuid={uid}", f"--setgid={uid}",
            "env", "-i", f"--chdir={home}", f"HOME={home}", *_VARIABLES, "bash", "-eo", "pipefail", "-c", script,
        ]  # fmt: skip

    def run(self, user: str, script: str) -> str:
        """Run a script that must succeed, and return its standard output and error."""
        with tempfile.TemporaryFile("w+") as file:
            try:
                options = {"stdin": subprocess.DEVNULL, "stdout": file, "stderr": file, "timeout": TIMEOUT}
                code = subprocess.run(self.command(user, script), check=False, **options).returncode
            except subprocess.TimeoutExpired:
                code = "timeout"
            file.seek(0)
            output = file.read()
        assert code == 0, f"{script}\n{output}"
        return output


def _remove_cgroup(cgroup: Path) -> None:
    deadline = time.monotonic() + TIMEOUT
    while "populated 1" in (cgroup / "cgroup.events").read_text() and time.monotonic() < deadline:
        time.sleep(0.05)
    for directory, _, _ in os.walk(cgroup, topdown=False):
        os.rmdir(directory)
