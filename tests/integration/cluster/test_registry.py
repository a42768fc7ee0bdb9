"""The schema registry while its leader dies, and on a broker that lags."""

import asyncio
import itertools
import json

import aiohttp
import pytest

import flyq
from tests.support.clusters.cluster import ProcessCluster
from tests.support.registry import Registry, framed, record

pytestmark = pytest.mark.slow


async def test_an_id_means_one_schema_while_leaders_are_killed(cluster: ProcessCluster) -> None:
    registries = [Registry(node.address) for node in cluster.nodes.values()]
    ids: dict[int, int] = {}

    async def register(writer: int) -> None:
        """All writers register the same schemas, each under its own subjects, and read them from the next broker."""
        turns = itertools.islice(itertools.cycle(registries), writer, None)
        for number in itertools.count():
            status = 503
            while status == 503:
                try:
                    path = f"/subjects/{writer}-{number}/versions"
                    status, answer = await next(turns).call("POST", path, record(f"f{number}"))
                    if status == 200:
                        assert ids.setdefault(number, answer["id"]) == answer["id"]
                        status, answer = await next(turns).call("GET", f"/schemas/ids/{answer['id']}")
                except aiohttp.ClientError:
                    status = 503
            assert (status, answer) == (200, record(f"f{number}"))
            await asyncio.sleep(0.02)

    async def progress() -> None:
        wanted = len(ids) + 10
        await cluster.until(lambda: len(ids) >= wanted, "schemas are registered")

    async with asyncio.TaskGroup() as tasks:
        writers = [tasks.create_task(register(writer)) for writer in range(4)]
        for _ in range(2):
            await progress()
            leader = await cluster.leader("_schemas")
            await leader.kill()
            await progress()
            await leader.start()
            await cluster.in_sync()
        for writer in writers:
            writer.cancel()

    assert len(set(ids.values())) == len(ids)
    assert max(ids.values()) < 1_000, "a change of the leader skips no ids"
    for registry in registries:
        listed = await registry.get("/schemas")
        assert {(it["id"], it["schema"]) for it in listed} >= {(ids[n], record(f"f{n}")["schema"]) for n in ids}
        assert {it["version"] for it in listed} == {1}


async def test_a_broker_without_a_leader_serves_what_it_knows_and_denies_nothing(cluster: ProcessCluster) -> None:
    known = await Registry(cluster.nodes[1].address).register("known", record("known"))
    leader = await cluster.leader("_schemas")
    lagging, other = cluster.others(leader)
    registry = Registry(lagging.address)
    assert await registry.get("/subjects") == ["known"]
    await lagging.kill()
    missed = await Registry(leader.address).register("missed", record("missed"))
    await lagging.start()
    assert await registry.schema(missed) == record("missed")["schema"]

    await asyncio.gather(leader.kill(), other.kill())
    assert await registry.schema(known) == record("known")["schema"]
    answers = await asyncio.gather(
        registry.register("known", record("known")),
        registry.error("GET", f"/schemas/ids/{missed + 1}"),
        registry.error("GET", "/subjects/unknown/versions/1"),
        registry.error("GET", "/subjects/known/versions/latest"),
    )
    assert answers == [known, 50301, 50301, 50301]


async def test_every_broker_can_use_a_schema_at_once(cluster: ProcessCluster) -> None:
    client, registry = await cluster.client(), Registry(cluster.nodes[1].address)
    configs = {
        "checked": {"validators": "schema"},
        "indexed": {"index.secondary": "json:a"},
        "browsed": {},
        "posted": {},
    }
    await client.admin.create_topics({name: {"num_partitions": 3, "configs": it} for name, it in configs.items()})
    numbers = itertools.count()
    async with client.producer() as producer:

        async def write_with_new_schema(topic: str) -> None:
            value = framed(await registry.register(f"{topic}-value", record("a", optional=(f"f{next(numbers)}",))))
            await asyncio.gather(*(producer.send_and_wait(topic, value + b"\0", partition=it) for it in range(3)))

        for count, node in enumerate(cluster.nodes.values(), 1):
            await write_with_new_schema("checked")
            await write_with_new_schema("indexed")
            assert len([found async for found in client.lookup("indexed", "json:a", "1")]) == 3 * count
            schema_id = await registry.register("posted-value", record("a", optional=(f"f{count}",)))
            url = f"http://{node.address}/v1/topics/posted/records"
            async with aiohttp.request("POST", url, json={"value": {"a": 1}, "partition": count - 1}) as response:
                assert response.status == 200
            [batch] = [batch async for batch in client.read(partitions=[flyq.TopicPartition("posted", count - 1)])]
            assert batch.records[0].value == framed(schema_id) + b"\0"
            await write_with_new_schema("browsed")
            _, page = await node.get("/v1/topics/browsed/records?value=%22a%22:1", 30)
            assert len(json.loads(page)["records"]) == 3 * count
