"""Run a release or the working tree in a subprocess."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import pytest

import flyq
from flyq.version import __version__
from tests.compat.fork_servers import forking_from
from tests.compat.piped_process import PipedProcess, piped
from tests.support.clusters.warm_process import WarmProcess
from tests.support.commands import CHECKOUT, environment
from tests.support.plugins.once import BuildOnce

RELEASES = {
    "0.1.0": "bc789f83d479341dafe3b8af5cef83f9604a4964",
    "0.2.0": "c8ffd932d52587c30ff4dcc683cecb1eced34e09",
    "0.3.0": "7d6892e8d13e2134ef81e83194a3f3410c5bf388",
    "0.4.0": "479ab3573ce7c556036cc8b300a15209e4cac5e9",
    "0.5.0": "5fa5de5ac85185da09ba9db5d544310636a4dae3",
    "0.6.0": "36a556d8ec52a26e9d9ca058bceb4b61892e40bc",
    "0.7.0": "01497f3fbdc419cbde38273659c337f2f88d3fbf",
    "0.8.0": "13c36c28350c732c70bb9f89335c874b921cdea8",
    "0.9.0": "8d80ce182f221215ae84a445e5b61c9157ce7060",
    "0.10.0": "61d818664d2c2bed5cbc9f48bf3fe24ca4afe2c8",
    "0.11.0": "330e6c1db26560c006909853ea5350d11c68ffad",
    "0.12.0": "bbcce8fb969eb254c555b4c785b6e5efe126fdc6",
}
PREVIOUS = list(RELEASES)[-1]
"""The release from which a rolling upgrade works."""
KAFKA_RELEASES = list(RELEASES)[1:]
"""The releases with the Kafka listener, reassignments, `cluster grow` and backups."""
TRANSACTION_RELEASES = list(RELEASES)[2:]
"""The releases with transactions, backups with history and the Helm chart."""
VOTER_RELEASES = list(RELEASES)[3:]
"""The releases that can change the voters of a running cluster."""
JOURNAL_RELEASES = list(RELEASES)[4:]
"""The releases with the append journal, parked jobs, schedules, Django tasks and the import from Kafka."""
OAUTH_RELEASES = list(RELEASES)[6:]
"""The releases with OAuth, the record of deleted users, the FNV-1a partitioners and merged backup files."""
STANDBY_RELEASES = list(RELEASES)[7:]
"""The releases with standby clusters, reads from followers and coordinators that move."""
TIERED_RELEASES = list(RELEASES)[8:]
"""The releases with tiered storage and the demotion of slow brokers."""
DESCRIPTION_RELEASES = list(RELEASES)[9:]
"""The releases that describe each tiered topic in its remote store."""
REGISTRY_RELEASES = list(RELEASES)[11:]
"""The releases with the schema registry, the file `peer-retention`, and no feature level below 13."""
HERE = Path(__file__).parent
TIMEOUT = 180


@dataclass(frozen=True)
class Version:
    """A directory that contains the `flyq` package, and the interpreter that runs it."""

    root: Path
    python: str = sys.executable
    name: str = __version__

    def command(self, module: str, *arguments: object) -> list[str]:
        """Return the command that runs `flyq` or a module of this directory."""
        return [self.python, str(HERE / "launcher.py"), str(self.root), module, *map(str, arguments)]

    def environment(self, **settings: str) -> dict[str, str]:
        # Without PYTHONSAFEPATH, child processes would prefer the package in the working directory.
        return environment(PYTHONPATH=f"{self.root}{os.pathsep}{HERE}", PYTHONSAFEPATH="1", **settings)

    @property
    def can_fork(self) -> bool:
        return self.python == sys.executable

    def fork(self, command: Sequence[object], env: dict[str, str], log: Path, **options: Any) -> WarmProcess:
        """Start a module and its arguments in a process that has already imported this version."""
        with forking_from(self.root, self.environment()):
            return WarmProcess(["launcher", str(self.root), *map(str, command)], env, log, **options)

    @contextlib.asynccontextmanager
    async def spawn(self, module: str, *arguments: object) -> AsyncIterator[asyncio.subprocess.Process]:
        """Start a module with piped input and output, and kill it on exit if it still runs."""
        process = await asyncio.create_subprocess_exec(
            *self.command(module, *arguments), env=self.environment(), stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        try:
            yield process
        finally:
            if process.returncode is None:
                process.kill()
            await process.communicate()

    @contextlib.asynccontextmanager
    async def spawn_forked(self, *command: object) -> AsyncIterator[PipedProcess]:
        """Like `spawn`, but without the cost of importing. Standard error is passed on when the block ends."""
        with tempfile.NamedTemporaryFile() as log:
            try:
                async with piped(functools.partial(self.fork, command, self.environment(), Path(log.name))) as process:
                    yield process
            finally:
                sys.stderr.write(log.read().decode(errors="replace"))

    async def run(self, module: str, *arguments: object) -> str:
        """Run a module, assert that it succeeds and return its output."""
        # Other modules check imports, which need a new interpreter.
        forks = self.can_fork and module.endswith(("flyq", "application"))
        async with asyncio.timeout(TIMEOUT):
            code, output = await (self._run_forked if forks else self._run_spawned)(module, *arguments)
        assert code == 0, f"{module} {arguments} from {self.root} failed: {output.decode()}"
        return output.decode()

    async def _run_spawned(self, module: str, *arguments: object) -> tuple[int | None, bytes]:
        async with self.spawn(module, *arguments) as process:
            output, _ = await process.communicate()
        return process.returncode, output

    async def _run_forked(self, *command: object) -> tuple[int | None, bytes]:
        with tempfile.TemporaryFile() as output, tempfile.NamedTemporaryFile() as log:
            with Connection(os.dup(output.fileno())) as sent:
                process = self.fork(command, self.environment(), Path(log.name), output=sent)
            try:
                await process.wait()
            finally:
                with contextlib.suppress(ProcessLookupError):
                    process.kill()
                sys.stderr.write(log.read().decode(errors="replace"))
            output.seek(0)
            return process.returncode, output.read()


CURRENT = Version(Path(flyq.__file__).parents[1])


def on_releases(*names: object) -> pytest.MarkDecorator:
    """Limit the `release` fixture, which otherwise takes every release in turn."""
    return pytest.mark.parametrize("release", names, indirect=True)


HEAVY_EXCEPT_ON_NEWEST = pytest.mark.parametrize(
    "release",
    [pytest.param(name, marks=[pytest.mark.heavy] * (name != PREVIOUS)) for name in RELEASES],
    indirect=True,
)
"""Keeps CI from growing with each release. The tests of stored data always cover every release."""


def shared_release(build_once: BuildOnce, name: str) -> Version:
    """Return a release that is extracted, and so compiled to bytecode, once for all tests."""
    return Version(build_once(f"release-{name}", lambda target: extract_release(target, name)), name=name)


def extract_release(target: Path, name: str) -> Version:
    """Extract the released package and chart. Without the commit, skip the test, or fail it in CI."""
    commit = RELEASES[name]
    command = ["git", "-C", CHECKOUT, "archive", commit, "flyq", "deploy"]
    try:
        archive = subprocess.run(command, capture_output=True, check=True)
    except (FileNotFoundError, subprocess.CalledProcessError) as error:
        detail = error.stderr.decode().strip() if isinstance(error, subprocess.CalledProcessError) else error
        report = pytest.fail if os.environ.get("CI") else pytest.skip
        report(f"needs a full git clone with the released commit {commit[:7]}: {detail}")
    subprocess.run(["tar", "-x", "-C", target], input=archive.stdout, check=True)
    return Version(target, name=name)
