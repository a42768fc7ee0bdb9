"""A broker whose configuration was copied to another machine without its data directory."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
from pathlib import Path
from typing import Any

import pytest

from tests.support.timeouts import LONG_SECONDS

pytestmark = pytest.mark.slow

ADVICE = "on the original machine"


async def reasons_to_wait(secure: Any) -> str:
    """Start the broker, and stop it as soon as it waits for a controller."""
    stopped = secure.broker
    starting = asyncio.create_task(secure.start())
    try:
        async with asyncio.timeout(LONG_SECONDS):
            while not starting.done():
                if secure.broker is not stopped and secure.broker.is_open:
                    reasons = "\n".join(secure.broker.core.membership_problems)
                    if "waiting for a controller" in reasons:
                        return reasons
                await asyncio.sleep(0.01)
    finally:
        starting.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await starting
    raise AssertionError("the broker started without its data")


async def test_the_broker_says_where_its_data_belongs(
    secure: Any, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    await secure.user("shop")
    await secure.broker.stop()
    data = secure.directory / "1/data"
    original = data.rename(tmp_path / "original")
    for _ in range(2):  # the first start creates the directory
        caplog.clear()
        reasons = await reasons_to_wait(secure)
        assert reasons.startswith("broker.data_dir has none of the cluster's data")
        assert str(data) not in reasons  # `/readyz` needs no login
        assert f"{data} has none of the cluster's data" in caplog.text and ADVICE in caplog.text

    shutil.rmtree(data)
    original.rename(data)
    caplog.clear()
    await secure.start()
    assert ADVICE not in caplog.text
    async with secure.connect() as client:
        assert "shop" in await client.admin.describe_users()
