"""A cluster is founded once, whatever the order of the pods' steps and wherever they are interrupted."""

from __future__ import annotations

import asyncio
import datetime
import random
import shutil
from collections.abc import Mapping
from pathlib import Path

import pytest
from msgspec.structs import replace

from flyq.app.kubernetes import state
from flyq.app.kubernetes.api import Rollout, Secret
from flyq.app.kubernetes.founding import find_or_found, prepare_voter, restore_secrets, update_cluster, voter_ordinals
from flyq.app.kubernetes.pod import Pod, Release
from flyq.app.kubernetes.state import Volume
from flyq.app.kubernetes.volume import read_volume
from flyq.host.temporary import UnflushedFileSystem
from flyq.model.errors import ConfigError, CorruptState, NotAvailable, NotReady
from flyq.security.tls.replacement import take_step
from tests.support.kubernetes_api import MemoryApi

NOW = datetime.datetime(2030, 1, 1, tzinfo=datetime.UTC)


class Crash(BaseException):
    """The pod's process ends."""


class CrashingFileSystem(UnflushedFileSystem):
    """Crashes after `steps` renames and directory flushes."""

    steps = -1

    def _step(self) -> None:
        self.steps -= 1
        if self.steps == -1:
            raise Crash

    def rename(self, source: str, target: str) -> None:
        self._step()
        super().rename(source, target)

    def sync_dir(self, path: str) -> None:
        self._step()


class FaultyApi(MemoryApi):
    """Delays requests at random, and fails some before or after they take effect."""

    def __init__(self, seed: int) -> None:
        super().__init__()
        self._random = random.Random(seed)

    async def _fault(self) -> None:
        for _ in range(self._random.randrange(4)):
            await asyncio.sleep(0)
        if self._random.random() < 0.07:
            raise NotAvailable("injected")

    async def read_secret(self, name: str) -> Secret | None:
        secret = await super().read_secret(name)
        await self._fault()
        return secret

    async def create_secret(self, name: str, data: Mapping[str, bytes]) -> bool:
        await self._fault()
        written = await super().create_secret(name, data)
        await self._fault()
        return written

    async def add_to_secret(self, name: str, version: str, data: Mapping[str, bytes]) -> bool:
        await self._fault()
        written = await super().add_to_secret(name, version, data)
        await self._fault()
        return written


class Site:
    """The volumes and Secrets of the release `q`."""

    def __init__(self, root: Path, api: MemoryApi | None = None, voters: int = 3) -> None:
        self.root, self.api, self.voters, self.fs = root, api or MemoryApi(), voters, CrashingFileSystem()
        self.silent: set[int] = set()

    def pod(self, ordinal: int) -> Pod:
        return Pod(Release("q", "n", self.voters, "q-{ordinal}.test", volume=f"{self.root}/{ordinal}"), ordinal)

    async def ask_volume(self, ordinal: int) -> str | None:
        volume = read_volume(self.fs, self.pod(ordinal))
        return None if ordinal in self.silent else volume.cluster.cluster_id if volume else ""

    async def start(self, ordinal: int) -> Volume:
        pod = self.pod(ordinal)
        if volume := read_volume(self.fs, pod):
            return volume
        return await prepare_voter(self.api, self.fs, pod, await find_or_found(self.api, pod, self.ask_volume, NOW))

    async def start_all(self) -> list[Volume]:
        async def retry(ordinal: int) -> Volume:
            while True:
                try:
                    return await self.start(ordinal)
                except (NotAvailable, NotReady):
                    await asyncio.sleep(0)

        return await asyncio.gather(*map(retry, range(self.voters)))

    def wipe(self, ordinal: int) -> None:
        shutil.rmtree(self.root / str(ordinal))

    def may_vote(self, ordinal: int) -> bool:
        return (self.root / str(ordinal) / "data/raft/marker").exists()


@pytest.mark.parametrize("seed", range(8))
async def test_racing_pods_with_a_failing_api_found_one_cluster(tmp_path: Path, seed: int) -> None:
    site = Site(tmp_path, FaultyApi(seed))
    volumes = await site.start_all()
    assert {volume.cluster for volume in volumes} == {
        state.decode_cluster(site.pod(0).release, site.api.secrets["q-cluster"].data)
    }
    assert [volume.broker_id for volume in volumes] == [1, 2, 3]
    assert all(map(site.may_vote, range(3)))
    assert site.api.secrets["q-authority"].data == {"ca.crt": volumes[0].cluster.authority.certificate}


async def test_a_crash_at_any_file_operation_keeps_the_first_disk_the_first(tmp_path: Path) -> None:
    for steps in range(100):
        site = Site(tmp_path / str(steps), voters=1)
        site.fs.steps = steps
        try:
            await site.start(0)
        except Crash:
            assert not (await site.start(0)).replacement and site.may_vote(0)
        else:
            assert steps > 8
            return
    pytest.fail("the last operation was not reached")


@pytest.mark.parametrize("lost", [[0], [1, 2], [0, 1, 2]])
async def test_a_lost_volume_gets_no_vote_and_changes_no_secret(tmp_path: Path, lost: list[int]) -> None:
    site = Site(tmp_path)
    before, secrets = await site.start_all(), dict(site.api.secrets)
    for ordinal in lost:
        site.wipe(ordinal)
    after = await site.start_all()
    assert [volume.cluster for volume in after] == [volume.cluster for volume in before]
    assert [ordinal for ordinal in range(3) if not site.may_vote(ordinal)] == lost
    assert site.api.secrets == secrets


async def test_empty_volumes_wait_for_the_last_volume_to_restore_a_lost_secret(tmp_path: Path) -> None:
    site = Site(tmp_path)
    survivor = (await site.start_all())[2]
    site.wipe(0)
    site.wipe(1)
    site.api.secrets.clear()
    site.silent = {2}
    with pytest.raises(NotReady, match=r"waiting for q-2\.test on port 7170"):
        await site.start(0)
    site.silent = set()
    with pytest.raises(NotReady, match=f"the volume of q-2 belongs to cluster {survivor.cluster.cluster_id}"):
        await site.start(0)
    assert not site.api.secrets

    await restore_secrets(site.api, site.pod(2), survivor)
    assert (await site.start(0)).cluster == survivor.cluster and not site.may_vote(0)
    assert sorted(site.api.secrets) == ["q-authority", "q-cluster"]  # no new password


async def test_an_observer_neither_founds_nor_restores(tmp_path: Path) -> None:
    site = Site(tmp_path)
    with pytest.raises(NotReady, match="waiting for the voters"):
        await site.start(3)
    old = Volume(state.new_cluster(3, "password", NOW), 4)
    with pytest.raises(NotReady):
        await restore_secrets(site.api, site.pod(3), old)
    assert not site.api.secrets
    await site.start_all()
    with pytest.raises(ConfigError, match="or else the claim data-q-3"):
        await restore_secrets(site.api, site.pod(3), old)


async def test_a_password_that_was_provided_is_kept(tmp_path: Path) -> None:
    site = Site(tmp_path, voters=1)
    site.api.put("q-admin", {"password": b"from echo\n"})
    with pytest.raises(ConfigError, match="no line break"):
        await site.start(0)
    site.api.put("q-admin", {"password": b"my own password"})
    await site.start(0)
    assert site.api.secrets["q-admin"].data == {"password": b"my own password"}


@pytest.mark.parametrize(("installed", "wanted"), [(1, 3), (3, 1)])
async def test_the_number_of_founders_cannot_change(tmp_path: Path, installed: int, wanted: int) -> None:
    site = Site(tmp_path, voters=installed)
    await site.start_all()
    site.voters = wanted
    for _ in ("kept volume", "empty volume"):
        with pytest.raises(ConfigError, match=f"install it with initialVoters={installed}"):
            await site.start(0)
        shutil.rmtree(tmp_path / "0", ignore_errors=True)


async def test_a_volume_with_unknown_or_another_pods_data_is_refused(tmp_path: Path) -> None:
    site = Site(tmp_path)
    await site.start_all()
    site.wipe(0)
    (tmp_path / "1").rename(tmp_path / "0")
    with pytest.raises(ConfigError, match="belongs to broker 2"):
        await site.start(0)
    (tmp_path / "2/data/kubernetes.json").unlink()
    with pytest.raises(CorruptState, match=r"has data but no valid kubernetes\.json"):
        await site.start(2)


async def test_an_emptied_data_directory_is_a_lost_disk(tmp_path: Path) -> None:
    site = Site(tmp_path)
    await site.start_all()
    shutil.rmtree(tmp_path / "0/data")
    (tmp_path / "0/data").mkdir()
    assert (await site.start(0)).replacement


async def test_neither_an_outdated_secret_nor_an_outdated_volume_brings_back_the_old_ca(tmp_path: Path) -> None:
    site = Site(tmp_path, voters=1)
    old, pod = await site.start(0), site.pod(0)
    outdated, cluster = dict(site.api.secrets), old.cluster
    for step in ("trust", "switch", "finish"):
        await update_cluster(site.api, pod.release, cluster, cluster.with_ca(take_step(cluster.ca, step, "c", NOW)))
        cluster = await restore_secrets(site.api, pod, old)
    with pytest.raises(NotReady, match="concurrently"):
        await update_cluster(site.api, pod.release, old.cluster, cluster)
    site.api.secrets = outdated
    for volume in (Volume(cluster, 1), old):
        assert await restore_secrets(site.api, pod, volume) == cluster
        assert old.cluster.ca.trusted not in site.api.secrets["q-authority"].data["ca.crt"]


async def test_the_founder_of_a_cluster_that_has_grown_never_continues_alone(tmp_path: Path) -> None:
    site = Site(tmp_path, voters=1)
    snapshot, pod = await site.start(0), site.pod(0)
    await update_cluster(site.api, pod.release, snapshot.cluster, replace(snapshot.cluster, current_voters=(1, 3, 102)))
    assert await voter_ordinals(site.api, pod, snapshot) == {0, 1, 2}
    other = await site.start(1)
    assert other.broker_id == 102 and not site.may_vote(1)

    site.wipe(0)
    site.api.secrets.clear()
    site.api.rollout = Rollout(3, "r1", 3)
    assert await voter_ordinals(site.api, pod, snapshot) == {0, 1, 2}
    with pytest.raises(NotReady, match="the volume of q-1 belongs to cluster"):
        await site.start(0)
    await restore_secrets(site.api, site.pod(1), other)
    assert (await site.start(0)).replacement and not site.may_vote(0)


async def test_the_ca_key_stays_where_an_earlier_release_reads_it_unless_it_must_be_removable(tmp_path: Path) -> None:
    site = Site(tmp_path, voters=1)
    volume, pod = await site.start(0), site.pod(0)
    document = site.api.secrets["q-cluster"].data["cluster.json"]
    assert b"PRIVATE KEY" in document
    site.api.put("q-cluster", {"cluster.json": document})  # as release 0.3.0 wrote it
    await restore_secrets(site.api, replace(pod, release=replace(pod.release, ca_key_on_volumes=False)), volume)
    assert [key for key, value in site.api.secrets["q-cluster"].data.items() if b"PRIVATE KEY" in value] == ["ca.key"]
