"""A real broker exports exactly the catalogued metrics. Also covers per-topic aggregation and hostile group names."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable
from typing import Any

import msgspec
import pytest

from flyq.app.config import TelemetrySection
from flyq.model.messages import core as m
from flyq.model.messages import index as i
from flyq.protocol import apis
from flyq.storage.log.log import Log
from flyq.telemetry.catalogue import METRICS
from tests.support.brokers.rig import families, samples_of
from tests.support.groups.scripted_members import ScriptedMember, settle

OF_CLUSTERS = {
    "flyq_link_up",
    "flyq_link_round_trip_seconds",
    "flyq_raft_follower_lag_entries",
    "flyq_follower_lag_records",
    "flyq_follower_lag_seconds",
}
"""A standalone broker has no peers to report on."""
OF_TROUBLE = {
    "flyq_health_problems", "flyq_request_item_errors_total", "flyq_forwarded_requests_total",
    "flyq_validator_refusals_total", "flyq_partition_unstable_records",
    "flyq_dead_letters_waiting", "flyq_dead_letters_oldest_seconds", "flyq_dead_letters_retention_ratio",
    "flyq_dead_letters_removed_total", "flyq_cluster_broker_slow", "flyq_cluster_broker_demoted",
    "flyq_consumer_group_catching_up", "flyq_consumer_group_paused",
}  # fmt: skip
"""A broker that is well has none."""
OF_QUEUES = {name for name in METRICS if name.startswith("flyq_queue_")}
"""Checked in tests/integration/cli/test_queues.py."""
OF_SECURITY = {"flyq_certificate_expiry_timestamp_seconds", "flyq_oauth_keys_age_seconds"}
OF_BACKUPS = {"flyq_last_backup_timestamp_seconds"}
OF_STORES = {name for name in METRICS if "_remote_" in name or "_upload_" in name}
"""Checked in tests/integration/cli/test_tiered.py."""
ABSENT = OF_CLUSTERS | OF_TROUBLE | OF_SECURITY | OF_BACKUPS | OF_QUEUES | OF_STORES


def empty(found: dict[str, Any]) -> set[str]:
    """The names of the metrics that have no samples."""
    return {name for name, family in found.items() if not family.samples}


async def work(rig: Any, make_batch: Callable[..., bytearray], group: bytes = b"workers") -> None:
    """Something of everything that one broker does."""
    await rig.create("orders", 2, index_secondary="key", cleanup_policy="compact")
    clicks = await rig.create("clicks", 2)
    await rig.produce_batch("orders", make_batch(b"a", keys=[b"k"]))
    for partition in range(2):
        await rig.produce("clicks", b"a", b"b", partition=partition)
        await rig.fetch("clicks", partition=partition)
    member = ScriptedMember(rig.connection, group, "clicks")
    await member.coordinator()
    await settle([member], 2)
    await member.commit((clicks, 0, 1), (clicks, 1, 0))


@pytest.mark.slow
async def test_the_catalogue_and_the_broker_agree(rig: Any, make_batch: Any) -> None:
    await work(rig, make_batch)
    found = await families(rig)
    with contextlib.suppress(TimeoutError):  # then the last assertion names what is missing
        async with asyncio.timeout(30):
            while empty(found) - ABSENT:  # some are read later
                await asyncio.sleep(0.1)
                found = await families(rig)
    assert found.keys() == METRICS.keys()
    for name, family in found.items():
        known = METRICS[name]
        assert (family.type, family.documentation) == (known.kind, known.meaning), name
        for sample in family.samples:
            assert sample.labels.keys() - {"le"} == set(known.labels), sample
    assert empty(found) == ABSENT


@pytest.mark.interpreted
async def test_index_metrics_match_the_protocol(rig: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    def not_yet(log: Log, max_segments: int = 1) -> bool:
        time.sleep(0.1)
        return True

    monkeypatch.setattr(Log, "reindex_step", not_yet)
    topic = await rig.create("orders")
    await rig.produce("orders", b"a", b"b")
    change = m.AlterTopicsRequest([m.TopicAlteration("orders", {"index.strategy": "per-batch"})])
    await rig.call(apis.ALTER_TOPICS, change)
    await rig.produce("orders", b"c")
    response, _ = await rig.call(apis.DESCRIBE_INDEXES, i.DescribeIndexesRequest([m.PartitionRef(topic, 0)]))
    [index], found = response.indexes, await families(rig)
    assert (index.rebuilding, index.gap_count, index.stale_records) == (1, 1, 2) and index.stale_bytes > 0
    assert {
        name: samples_of(found[f"flyq_index_{name}"])["offset", "0", "orders"]
        for name in ("density", "record_density", "gaps", "segments_to_build", "stale_bytes", "stale_records",
                     "last_build_timestamp_seconds")
    } == {
        "density": index.entries_per_mib,
        "record_density": index.entries_per_1000_records,
        "gaps": index.gap_count,
        "segments_to_build": index.rebuilding,
        "stale_bytes": index.stale_bytes,
        "stale_records": index.stale_records,
        "last_build_timestamp_seconds": 0,
    }  # fmt: skip


@pytest.mark.slow
async def test_topics_instead_of_partitions(rig: Any, make_batch: Any) -> None:
    await rig.stop()
    rig.config = msgspec.structs.replace(rig.config, telemetry=TelemetrySection(metrics_per="topic"))
    await rig.start()
    await work(rig, make_batch)
    found = await families(rig)
    assert not [s for family in found.values() for s in family.samples if s.labels.keys() & {"partition", "follower"}]
    assert samples_of(found["flyq_partition_high_watermark"]) == {("clicks",): 4, ("orders",): 1}
    assert samples_of(found["flyq_partition_is_leader"]) == {("clicks",): 2, ("orders",): 2}
    assert samples_of(found["flyq_consumer_group_lag"]) == {("workers", "clicks"): 3}
    assert ("offset", "orders") in samples_of(found["flyq_index_density"])


@pytest.mark.slow
async def test_any_group_id_is_a_valid_label(rig: Any, make_batch: Any) -> None:
    await work(rig, make_batch, b'a"} 1\n\x1b[31m\\\xff')
    found = await families(rig)
    assert found.keys() == METRICS.keys()
    (name,) = samples_of(found["flyq_consumer_group_members"])
    assert name == ('a"} 1\n\\x1b[31m\\x5c\\xff',)
    assert samples_of(found["flyq_consumer_group_state"]) == {(*name, "stable"): 1}
    assert samples_of(found["flyq_consumer_group_rebalances_total"]) == {name: 1}


async def test_stages_of_a_produce_request(rig: Any, make_batch: Any) -> None:
    """The first request of an API is measured, and its stages add up to no more than the whole."""
    await rig.create("orders")
    await rig.produce("orders", b"a")
    durations = (await families(rig))["flyq_request_duration_seconds"].samples
    of_produce = {
        (s.name.rpartition("_")[2], s.labels["stage"]): s.value for s in durations if s.labels["api"] == "produce"
    }
    stages = {stage: seconds for (suffix, stage), seconds in of_produce.items() if suffix == "sum"}
    assert stages.keys() == {"total", "queue", "append", "fsync", "reply"}
    whole = stages.pop("total")
    assert 0 < sum(stages.values()) <= whole
    assert all(count == 1 for (suffix, _), count in of_produce.items() if suffix == "count")
