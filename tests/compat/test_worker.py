"""A worker explains that a released broker has no queues."""

from pathlib import Path

import pytest

from flyq.errors import UsageError
from tests.compat.deployment import deploy
from tests.compat.versions import Version, on_releases

pytestmark = pytest.mark.slow


@on_releases("0.1.0", "0.3.0")
async def test_a_broker_without_share_groups(release: Version, tmp_path: Path) -> None:
    async with deploy(release, tmp_path, "standalone") as cluster:
        client = await cluster.client()
        await client.admin.create_topics(["jobs"])
        with pytest.raises(UsageError, match=r"workers need FlyQ 0\.4 or later on every broker"):
            await client.worker("jobs", group_id="g").start()
