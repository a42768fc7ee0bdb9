"""Runs Prometheus for tests, either the installed one or one unpacked from Debian's package."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from flyq.host.ports import free_ports
from tests.support.cluster import ProcessCluster
from tests.support.debian import fetch, require_packages, unpack

ROOT = Path(__file__).parents[2]
CONFIGURATION = ROOT / "deploy" / "prometheus"


class Programs(NamedTuple):
    """Paths of the Prometheus executables."""

    prometheus: str
    promtool: str


def programs(directory: Path) -> Programs:
    """Find or unpack Prometheus. Skips the test if FLYQ_TEST_PRIVILEGED is not 1 or Prometheus is unavailable."""
    if os.environ.get("FLYQ_TEST_PRIVILEGED") != "1":
        pytest.skip("runs Prometheus, from Debian's package if necessary: set FLYQ_TEST_PRIVILEGED=1 to allow that")
    if shutil.which("prometheus") and shutil.which("promtool"):
        return Programs("prometheus", "promtool")
    require_packages("Prometheus")
    fetch(directory, "download", "prometheus")
    unpack(directory, directory)
    return Programs(str(directory / "usr/bin/prometheus"), str(directory / "usr/bin/promtool"))


class Prometheus:
    """An async context manager that runs Prometheus with `config`."""

    def __init__(self, program: str, config: Path, data: Path) -> None:
        self._command = [program, f"--config.file={config}", f"--storage.tsdb.path={data}", "--log.level=warn"]
        [self._port] = free_ports(1)
        self._log = data.with_suffix(".log")

    async def __aenter__(self) -> Prometheus:
        with self._log.open("wb") as log:
            self.process = await asyncio.create_subprocess_exec(
                *self._command, f"--web.listen-address=127.0.0.1:{self._port}", stdout=log, stderr=log
            )
        return self

    async def __aexit__(self, *_: object) -> None:
        if self.process.returncode is None:
            self.process.kill()
        await self.process.wait()

    async def query(self, expression: str) -> list[dict[str, Any]]:
        """Run an instant query. Raises `AssertionError` if it is invalid, or `OSError` while Prometheus is starting."""
        assert self.process.returncode is None, self._log.read_text()
        response = await asyncio.to_thread(self._get, "query?" + urllib.parse.urlencode({"query": expression}))
        assert response["status"] == "success", (expression, response)
        found: list[dict[str, Any]] = response["data"]["result"]
        return found

    def _get(self, path: str) -> Any:
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{self._port}/api/v1/{path}", timeout=30) as response:
                return json.load(response)
        except urllib.error.HTTPError as error:
            if error.code not in (400, 422):
                raise
            return json.load(error)

    async def until(self, cluster: ProcessCluster, expressions: Sequence[str]) -> None:
        """Wait until each expression has returned data."""
        remaining = list(expressions)

        async def has_data() -> bool:
            try:
                remaining[:] = [expression for expression in remaining if not await self.query(expression)]
            except OSError:
                return False  # Prometheus is still starting.
            return not remaining

        try:
            await cluster.until(has_data, "every expression has data")
        except TimeoutError:
            raise AssertionError("no data:\n" + "\n".join(remaining)) from None

    async def until_empty(self, cluster: ProcessCluster, expressions: Sequence[str]) -> None:
        """Wait for a moment at which none of the expressions returns data."""
        union = " or ".join(f"({expression})" for expression in expressions)

        async def is_empty() -> bool:
            return not await self.query(union)

        await cluster.until(is_empty, f"no data for {union}")
