"""What a broker remembers about an open connection ends with whatever it rested on."""

from __future__ import annotations

import pytest

from tests.support.security.grant_scenarios import PORTS, SCENARIOS, leader_moved, secured
from tests.support.security.open_connections import OK

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("scenario", SCENARIOS)
async def test_a_grant_ends(tmp_path, scenario):
    async with secured(tmp_path, PORTS) as rig:
        await scenario(rig)


async def test_writes_follow_the_leader(tmp_path):
    await leader_moved(tmp_path, PORTS)


async def test_commits_do_not_end_grants(tmp_path):
    """Otherwise nothing would stay remembered on a broker with consumers."""
    async with secured(tmp_path, PORTS) as rig:
        await rig.start()
        before = rig.broker.core.image
        await rig.expect(OK)
        assert rig.broker.core.image.index > before.index
        assert rig.broker.core.image.access_version == before.access_version
