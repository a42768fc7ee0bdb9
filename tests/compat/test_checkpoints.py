"""A log with checkpoints survives an upgrade and a rollback, each after kill -9."""

import asyncio
import json
import signal
from pathlib import Path

import pytest

from tests.compat.versions import CURRENT, TIMEOUT, TRANSACTION_RELEASES, Version, on_releases

pytestmark = pytest.mark.slow


async def check_and_write(version: Version, directory: Path, epochs: list[int], *arguments: int) -> None:
    """Run the application, and check that it found one transaction of each leader epoch in `epochs`."""
    async with version.spawn("checkpoint_application", directory, *arguments) as process, asyncio.timeout(TIMEOUT):
        output, _ = await process.communicate()
    assert process.returncode == -signal.SIGKILL
    state = json.loads(output)
    assert not state["lossy"]
    assert state["values"] == [f"{epoch}:{number}" for number, epoch in enumerate(epochs) if number % 3 == epoch % 3]
    assert [row[:3] for row in state["producers"]] == ([[7, 0, len(epochs) - 1]] if epochs else [])


@pytest.mark.parametrize(("kept", "added"), [(65, 5), (25, 5), (25, 50)], ids=["append", "shorten", "replace"])
async def test_checkpoints_survive_a_rollback(previous: Version, tmp_path: Path, kept: int, added: int) -> None:
    await check_and_write(CURRENT, tmp_path, [], 65)
    names = [path.name for path in (tmp_path / "t-0").iterdir()]
    assert [sum(name.endswith(suffix) for name in names) for suffix in (".log", ".txn", "flushed-end")] == [1, 3, 1]
    assert any(name.startswith(f"{120:020}.") and not name.endswith(".txn") for name in names), "no producer snapshot"

    truncation = [2 * kept] if kept < 65 else []
    await check_and_write(previous, tmp_path, [1] * 65, added, *truncation)
    epochs = [1] * kept + [2] * added
    await check_and_write(CURRENT, tmp_path, epochs, 20)
    await check_and_write(CURRENT, tmp_path, epochs + [3] * 20, 0)


@on_releases(*TRANSACTION_RELEASES)
async def test_a_released_log_continues(release: Version, tmp_path: Path) -> None:
    await check_and_write(release, tmp_path, [], 65)
    await check_and_write(CURRENT, tmp_path, [1] * 65, 20)
    await check_and_write(CURRENT, tmp_path, [1] * 65 + [2] * 20, 0)
