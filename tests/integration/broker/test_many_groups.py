"""With more groups than a report can cover, it keeps those in use and says that it left others out."""

from __future__ import annotations

from typing import Any

import pytest

import flyq
from flyq.cli.state import sample, snapshot
from tests.support.groups.scripted_members import ScriptedMember, settle

pytestmark = pytest.mark.slow


@pytest.fixture
async def client(rig: Any) -> Any:
    """The group `running` has a member. The others have none, and were last active in the order of their ids."""
    topic_id = await rig.create("orders")
    await rig.produce("orders", *[b"v"] * 9)
    member = ScriptedMember(rig.connection, b"running", "orders")
    await member.coordinator()
    await settle([member], 1)
    await member.commit((topic_id, 0, 8))
    async with flyq.connect(f"127.0.0.1:{rig.port}") as client:
        previous_ms = 0
        for number in range(4):
            group, time_ms = b"old-%d" % number, previous_ms
            while time_ms <= previous_ms:  # two commits can fall in the same millisecond
                await client.admin.reset_group_offsets(group, {flyq.TopicPartition("orders", 0): number})
                time_ms = (await client.admin._groups.describe([group]))[group].offsets[0].time_ms
            previous_ms = time_ms
        yield client


async def test_reports_keep_the_active_groups(rig: Any, client: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("flyq.broker.services.admin.groups.PAGE_GROUPS", 3)
    monkeypatch.setattr("flyq.broker.monitoring.groups.lag.MAX_ROWS", 2)
    _, page = await rig.http("/v1/groups?lag=1&active_first=1")
    assert [(row["group"], row["lag"]) for row in page["groups"]] == [("running", 1), ("old-3", 6), ("old-2", None)]
    assert (page["more"], page["next_page"]) == (True, "")
    assert (await rig.http("/v1/groups?active_first=1&after=old-1"))[0] == 400
    assert (await rig.http("/v1/cluster/health?lag=1"))[1]["offsets_left_out"] == 3

    monkeypatch.setattr(sample, "MAX_GROUPS", 3)
    monkeypatch.setattr(snapshot, "MAX_POSITIONS", 2)
    monkeypatch.setattr(snapshot, "MAX_TIMESTAMP_READS", 1)
    poller = snapshot.ClusterPoller(snapshot.compile_name_filter(".*", "", ".*", ""))
    positions = (await poller.poll(client)).positions
    assert [row.group for row in positions] == [b"running", b"old-3"]
    assert poller.unmeasured == {b"old-0", b"old-1", b"old-2", b"old-3"}
