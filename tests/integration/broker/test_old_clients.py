"""A broker refuses the clients of releases before 0.12.0."""

import asyncio
import subprocess

import pytest

from flyq.model.errors import UnsupportedVersion
from flyq.model.messages.core import ApiVersionsRequest
from flyq.protocol import apis
from tests.compat.versions import shared_release
from tests.support.timeouts import HANG_SECONDS

REFUSAL = "this client is FlyQ {}; the broker needs 0.12.0 or later; upgrade the client"


async def test_every_earlier_release_is_told_to_upgrade(rig):
    for version in (f"0.{minor}.0" for minor in range(1, 12)):
        with pytest.raises(UnsupportedVersion) as raised:
            await rig.call(apis.API_VERSIONS, ApiVersionsRequest("old", version))
        assert raised.value.message == REFUSAL.format(version)
        assert not raised.value.retriable


async def test_any_other_version_is_accepted(rig):
    for version in ("0.12.0", "0.13.0", "0.110.0", "0.100.0", "1.0.0", "10.1.0", "", "0.6", "0.6.0-mine", "my client"):
        response, _ = await rig.call(apis.API_VERSIONS, ApiVersionsRequest("other", version))
        assert response.apis, version


@pytest.mark.slow
async def test_an_old_backup_command_shows_the_refusal_and_writes_nothing(rig, build_once, tmp_path):
    await rig.create("t")
    await rig.produce("t", b"value")
    release, location = await asyncio.to_thread(shared_release, build_once, "0.6.0"), tmp_path / "backup"
    command = release.command("flyq", "admin", "backup", "create", location, "-b", f"127.0.0.1:{rig.port}")
    result = await asyncio.to_thread(
        subprocess.run, command, env=release.environment(), capture_output=True, text=True, timeout=HANG_SECONDS
    )
    assert result.returncode != 0 and REFUSAL.format("0.6.0") in result.stderr
    assert not location.exists()
