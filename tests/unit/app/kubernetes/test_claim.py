"""Detecting restored volumes, and choosing the copies from which a cluster continues."""

from __future__ import annotations

import contextlib
import random
from pathlib import Path

import pytest

from flyq.app.kubernetes.api import Api, HttpApi
from flyq.app.kubernetes.claim import ClaimCheck
from flyq.app.kubernetes.pod import Pod, Release
from flyq.app.kubernetes.restored import VoterReport, choose_quorum
from flyq.host.os_filesystem import OsFileSystem
from flyq.model.errors import NotAvailable, NotReady
from flyq.raft.store.member_store import MemberStore
from tests.support.kubernetes.fake_api import MemoryApi

FS = OsFileSystem()


@pytest.fixture
def release(tmp_path: Path) -> Release:
    MemberStore(FS, f"{tmp_path}/data/raft", "c", 1).initialise()
    return Release("q", "n", 3, "host", volume=str(tmp_path), account_directory=str(tmp_path / "account"))


async def three() -> range:
    return range(3)


def check(api: Api, release: Release, uid: str) -> ClaimCheck:
    """Return the check of the first pod, while the second is a full member and the third is down."""

    async def ask(ordinal: int) -> VoterReport | None:
        return VoterReport(full_member=True) if ordinal == 1 else None

    return ClaimCheck(api, FS, Pod(release, 0, uid=uid), ask)


async def test_only_a_new_pod_on_a_recorded_volume_needs_the_api(release: Release, tmp_path: Path) -> None:
    server = MemoryApi()
    async with server.serve(tmp_path / "account") as env:
        api = HttpApi(release, env, FS)
        server.status = 403
        await (first := check(api, release, "first")).run(three)
        server.status = 200
        await first.record()
        server.status = 403
        await check(api, release, "first").run(three)
        second = check(api, release, "second")
        with pytest.raises(NotAvailable, match=r"kubectl exec -n n q-0 -- rm .*claim.json"):
            await second.run(three)
        assert await second.report() is None
        server.status = 200
        await second.run(three)
        assert await second.report() == VoterReport(full_member=True)


async def test_a_restored_voter_waits_until_the_loss_is_accepted_and_then_rejoins(release: Release) -> None:
    api = MemoryApi()
    await check(api, release, "first").run(three)
    api.claim_uids["data-q-0"] = "new"
    for _ in range(2):
        restored = check(api, release, "second")
        with pytest.raises(NotReady, match="waiting for q-2") as waiting:
            await restored.run(three)
    assert "`kubectl exec -n n q-1 -- flyq kubernetes recover`" in waiting.value.message

    async def survivor() -> list[int]:
        return [1]

    await restored.run(survivor)
    assert await restored.report() == VoterReport(full_member=False)


@pytest.mark.slow
@pytest.mark.parametrize("voters", [1, 3, 5])
def test_a_bare_majority_with_the_newest_log_remains_despite_lost_and_outdated_reports(voters: int) -> None:
    release = Release("q", "n", voters, "host")
    for seed in range(100):
        rng = random.Random(seed)
        ends = [(rng.randrange(2), rng.randrange(3)) for _ in range(voters)]
        history = [[None, VoterReport(claim=str(n), log_end=end)] for n, end in enumerate(ends)]
        for n in rng.choices(range(voters), k=2000):
            if history[n][-1].log_end:
                others = {other: rng.choice(history[other]) for other in range(voters) if other != n}
                with contextlib.suppress(NotReady):
                    quorum = choose_quorum(Pod(release, n), history[n][-1], others)
                    history[n].append(VoterReport(bool(quorum), quorum=quorum))
        assert not any(reports[-1].log_end for reports in history)
        members = [end for end, reports in zip(ends, history, strict=True) if reports[-1].full_member]
        assert len(members) == voters // 2 + 1 and max(members) == max(ends)
