"""Runs Prometheus for tests, either the installed one or one unpacked from Debian's package."""

from __future__ import annotations

import asyncio
import functools
import json
import os
import re
import shutil
import subprocess
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import yaml

from flyq.host.ports import free_ports
from tests.support.clusters.cluster import ProcessCluster
from tests.support.commands import ROOT
from tests.support.plugins.once import BuildOnce
from tests.support.programs.debian import fetch, require_packages, unpack

CONFIGURATION = ROOT / "deploy" / "prometheus"
RULES = CONFIGURATION / "alerts.yml"


@functools.cache
def rules() -> list[dict[str, Any]]:
    """Return the shipped alerts and recording rules."""
    return [rule for group in yaml.safe_load(RULES.read_text())["groups"] for rule in group["rules"]]


def write_rule_tests(directory: Path, tests: Sequence[dict[str, Any]], step: int) -> Path:
    """Write a file for `promtool test rules`, which evaluates the shipped rules every `step` seconds.

    That is slow, so rules that read none of the tests' series are left out.
    """
    metrics = {one["series"].partition("{")[0] for test in tests for one in test["input_series"]}
    used = [rule for rule in rules() if metrics.intersection(re.findall(r"\w+", rule["expr"]))]
    directory.mkdir(exist_ok=True)
    rule_file, file = directory / "rules.yml", directory / "test.yml"
    rule_file.write_text(json.dumps({"groups": [{"name": "flyq", "rules": used}]}))
    file.write_text(json.dumps({"rule_files": [str(rule_file)], "evaluation_interval": f"{step}s", "tests": tests}))
    return file


def panels(rate_interval: str) -> dict[str, list[str]]:
    """Return each panel's expressions by `dashboard: title`, as Grafana sends them when everything is selected."""
    found = {}
    for path in sorted((ROOT / "deploy" / "grafana" / "dashboards").glob("*.json")):
        for panel in json.loads(path.read_text())["panels"]:
            expressions = [target["expr"].replace("$__rate_interval", rate_interval) for target in panel["targets"]]
            found[f"{path.stem}: {panel['title']}"] = [re.sub(r"\$\w+", ".*", one) for one in expressions]
    return found


class Programs(NamedTuple):
    """Paths of the Prometheus executables."""

    prometheus: str
    promtool: str

    def check(self, *arguments: str | Path) -> None:
        """Run promtool, and assert that it succeeds."""
        done = subprocess.run([self.promtool, *arguments], capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr


def programs(build_once: BuildOnce) -> Programs:
    """Find or unpack Prometheus. Skips the test if FLYQ_TEST_PRIVILEGED is not 1 or Prometheus is unavailable."""
    if os.environ.get("FLYQ_TEST_PRIVILEGED") != "1":
        pytest.skip("runs Prometheus, from Debian's package if necessary: set FLYQ_TEST_PRIVILEGED=1 to allow that")
    if shutil.which("prometheus") and shutil.which("promtool"):
        return Programs("prometheus", "promtool")
    require_packages("Prometheus")
    directory = build_once("prometheus", _download)
    return Programs(str(directory / "usr/bin/prometheus"), str(directory / "usr/bin/promtool"))


def _download(directory: Path) -> None:
    fetch(directory, "download", "prometheus")
    unpack(directory, directory)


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
        response = await asyncio.to_thread(self._post, expression)
        assert response["status"] == "success", (expression, response)
        found: list[dict[str, Any]] = response["data"]["result"]
        return found

    def _post(self, expression: str) -> Any:
        form = urllib.parse.urlencode({"query": expression}).encode()
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{self._port}/api/v1/query", form, timeout=30) as response:
                return json.load(response)
        except urllib.error.HTTPError as error:
            with error:
                if error.code not in (400, 422):
                    raise
                return json.load(error)

    async def until(self, cluster: ProcessCluster, expressions: Sequence[str]) -> None:
        """Wait until each expression has returned data."""
        remaining = list(expressions)

        async def has_data() -> bool:
            numbered = (f'label_replace(count({one}), "n", "{n}", "", "")' for n, one in enumerate(remaining))
            try:
                found = {int(row["metric"]["n"]) for row in await self.query(" or ".join(numbered))}
            except OSError:
                return False  # Prometheus is still starting.
            remaining[:] = [expression for n, expression in enumerate(remaining) if n not in found]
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
