"""`apply` works on a release's broker, and does not prevent rolling back to that release."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from tests.compat.versions import CURRENT, TIMEOUT, Version, on_releases

pytestmark = pytest.mark.slow


@on_releases("0.3.0")
async def test_apply_before_and_after_an_upgrade_and_a_rollback(release: Version, tmp_path: Path) -> None:
    file = tmp_path / "cluster.yaml"
    for version, topic, options, deleted in (
        (release, "a", [], 0),
        (CURRENT, "b", [], 0),
        (release, "c", ["--prune-unmanaged"], 2),
    ):
        file.write_text(f"topics:\n  {topic}:\n")
        serving = version.spawn("flyq", "dev", "--port", 0, "--data-dir", tmp_path / "data")
        async with serving as broker, asyncio.timeout(TIMEOUT):
            address = (await broker.stdout.readline()).split()[-1].decode()
            output = await CURRENT.run("flyq", "admin", "apply", file, "-b", address, "--prune=topics", "-y", *options)
            assert output.endswith(f"applied: 1 created, 0 changed, {deleted} deleted\n")
            broker.terminate()
            assert await broker.wait() == 0
