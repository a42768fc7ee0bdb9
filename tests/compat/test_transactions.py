"""Transactions and backups of a release continue in the working tree, and with the previous release's client."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from flyq import OffsetAndMetadata, TopicPartition
from tests.compat.checks import assert_healthy, cli, wait_for_progress
from tests.compat.deployment import deploy, replace, start
from tests.compat.pinned import fields
from tests.compat.piped_process import PipedProcess
from tests.compat.versions import CURRENT, PREVIOUS, TIMEOUT, TRANSACTION_RELEASES, Version, on_releases
from tests.support.clusters.cluster import ProcessCluster

pytestmark = pytest.mark.slow

APPLICATION = "transaction_application"
OPEN = {"commit": [1, 3], "abort": [1, 3], "abandon": [1, 3]}
ENDED = OPEN | {"commit": [1, 3, 4]}
TAKEN_OVER = {ending: [*numbers, 5] for ending, numbers in ENDED.items()}
"""The application's committed transactions at each stage, by the ending of their transactional ids."""


@contextlib.asynccontextmanager
async def open_transactions(client: Version, cluster: ProcessCluster) -> AsyncIterator[PipedProcess]:
    """Yield a process at the stage `OPEN`. `wait_for_progress` moves it to `ENDED`."""
    async with client.spawn_forked(APPLICATION, "hold", cluster.directory) as process:
        assert await asyncio.wait_for(process.stdout.readline(), TIMEOUT) == b"progress\n"
        yield process


async def dump(client: Version, cluster: ProcessCluster, stage: dict[str, list[int]]) -> dict[str, Any]:
    """Return the application's state, after checking that exactly the transactions of `stage` are visible."""
    await cluster.in_sync()
    state = json.loads(await client.run(APPLICATION, "dump", cluster.directory))
    committed = {f"{protocol}-{ending}": stage[ending] for protocol in ("native", "kafka") for ending in stage}
    keys = sorted(f"{name} {number}" for name, numbers in committed.items() for number in numbers)
    assert state["keys"] == {"debits": keys, "credits": keys}
    assert state["offsets"] == {name: numbers[-1] for name, numbers in committed.items()}
    return state


async def force_snapshot(cluster: ProcessCluster) -> None:
    """Fill the metadata journal until every broker has written a snapshot."""
    client, partitions = await cluster.client(), [TopicPartition("filler", number) for number in range(32)]
    await client.admin.create_topics({"filler": {"num_partitions": len(partitions), "replication_factor": 1}})
    async with client.consumer("filler", group_id="filler") as consumer, asyncio.timeout(TIMEOUT):
        await cluster.until(lambda: consumer.assignment, "the consumer has its partitions")
        for number in itertools.count():
            if all(any(node.data.glob("*/snapshot")) for node in cluster.nodes.values()):
                assert number, "the snapshot predates the transactions"
                return
            await consumer.commit(dict.fromkeys(partitions, OffsetAndMetadata(0, metadata=f"{number:4096}")))


@pytest.mark.extended_except("standalone", "0.3.0", PREVIOUS)
@on_releases(*TRANSACTION_RELEASES)
@pytest.mark.parametrize(("kind", "shutdown"), [("standalone", "snapshot"), ("cluster", "kill")])
async def test_released_transactions_continue(
    release: Version, previous: Version, tmp_path: Path, kind: str, shutdown: str
) -> None:
    async with deploy(release, tmp_path, kind, kafka=True) as cluster:
        async with open_transactions(previous, cluster) as producers:  # it must outlast the upgrade
            before = await dump(release, cluster, OPEN)
            assert len(before["ids"]) == 6
            for name, found in before["ids"].items():
                pending = [name] if name.startswith("kafka") else []  # a native commit carries its offsets
                assert (found["state"], found["topics"], found["groups"]) == ("open", ["credits", "debits"], pending)
            if shutdown == "snapshot":
                await force_snapshot(cluster)
                await cluster.stop()
            else:
                await asyncio.gather(*(node.kill() for node in cluster.nodes.values()))
            await start(CURRENT, *cluster.nodes.values())
            assert await dump(CURRENT, cluster, OPEN) == before
            await wait_for_progress(producers)
        await CURRENT.run(APPLICATION, "take_over", tmp_path)
        after = await dump(CURRENT, cluster, TAKEN_OVER)
        await asyncio.gather(*(node.kill() for node in cluster.nodes.values()))
        await start(CURRENT, *cluster.nodes.values())
        assert await dump(previous, cluster, TAKEN_OVER) == after
        await assert_healthy(cluster)


@pytest.mark.parametrize("released", ["client", "broker"])
async def test_client_and_cli_across_versions(previous: Version, tmp_path: Path, released: str) -> None:
    client, broker = (previous, CURRENT) if released == "client" else (CURRENT, previous)
    async with deploy(broker, tmp_path, "standalone", kafka=True) as cluster:
        async with open_transactions(client, cluster) as producers:
            await wait_for_progress(producers)
        line = "transactions describe kafka-abandon --format json"
        old, new = [json.loads(await cli(version, cluster, line)) for version in (previous, CURRENT)]
        assert {".transactions.state"} <= set(fields(old, "")) <= set(fields(new, ""))
        listed = await cli(client, cluster, "transactions list --topic debits")
        for name in ("native-abandon", "kafka-abandon"):
            assert name in listed
            await cli(client, cluster, f"transactions abort {name} --yes")
        await dump(client, cluster, ENDED)
        async with client.spawn_forked(APPLICATION, "load", tmp_path, "load") as load:
            await wait_for_progress(load)
            load.stdin.close()
            assert await asyncio.wait_for(load.wait(), TIMEOUT) == 0
        await assert_healthy(cluster)


async def list_backups(version: Version, directory: Path) -> list[dict[str, Any]]:
    listed = json.loads(await version.run("flyq", "admin", "backup", "list", directory, "--format", "json"))
    return sorted(listed["backups"], key=lambda backup: backup["created_ms"])


@pytest.mark.extended_except("0.3.0", PREVIOUS)
@on_releases(*TRANSACTION_RELEASES)
async def test_a_backup_history_is_continued_and_restored(release: Version, previous: Version, tmp_path: Path) -> None:
    backup = tmp_path / "backup"
    async with deploy(release, tmp_path / "old", "standalone", kafka=True) as old:
        async with open_transactions(release, old) as producers:
            await cli(release, old, f"backup create {backup}")
            await wait_for_progress(producers)
        await cli(release, old, f"backup create {backup}")
        assert [path.read_bytes()[:14] for path in backup.glob("manifest*")] == [b"flyq-backup 2 "] * 2
        released = await list_backups(release, backup)
        await replace(old, CURRENT, old.nodes[1])
        await CURRENT.run(APPLICATION, "take_over", old.directory)
        await cli(CURRENT, old, f"backup create {backup}")
        source = await dump(CURRENT, old, TAKEN_OVER)

    first, second, third = await list_backups(CURRENT, backup)
    assert released[0].items() <= first.items() and released[1].items() <= second.items()
    # The previous release must read the continued history too, because a cluster may be rolled back.
    restores = [(CURRENT, first, OPEN), (CURRENT, second, ENDED), (CURRENT, third, TAKEN_OVER)]
    for number, (version, listed, stage) in enumerate([*restores, (previous, third, TAKEN_OVER)]):
        async with deploy(version, tmp_path / str(number), "standalone", kafka=True) as new:
            await cli(version, new, f"backup restore {backup} --backup {listed['backup_id']} --yes")
            restored = await dump(version, new, stage)
            assert not restored["ids"]
            for topic, records in restored["records"].items():
                assert all(record in source["records"][topic] for record in records)
            if stage is ENDED:
                await version.run(APPLICATION, "take_over", new.directory)
                await dump(version, new, TAKEN_OVER)
            await assert_healthy(new)
