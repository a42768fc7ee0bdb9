"""HTTP responses keep the previous release's JSON fields and metric series."""

from __future__ import annotations

import json
from contextlib import closing
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from flyq.model.messages.share import RELEASE
from tests.compat.deployment import deploy, replace
from tests.compat.pinned import fields
from tests.compat.signatures import read_snapshot
from tests.compat.versions import CURRENT, Version
from tests.support.clusters.cluster import TIMEOUT, ProcessCluster
from tests.support.groups.share_members import ShareMember

pytestmark = pytest.mark.slow

ARGUMENTS = {
    "dead-letters/{name}": "dead-letters/orders.dead",
    "{name}": "orders",
    "{group:[^/]+}": "billing",
    "billing/jobs": "g/jobs",
    "{id:[^/]+}": "transfers",
    "/lookup": "/lookup?field=key&value=k1",
}
STREAMS = {"/v1/binary", "/v1/live"}


async def retry_a_job(cluster: ProcessCluster) -> None:
    """Give the queue `g` a job that waits for its next attempt."""
    with closing(await cluster.open(cluster.nodes[1], TIMEOUT)) as connection:
        member = await ShareMember(connection, "orders").join()
        await member.acknowledge(await member.take(1), RELEASE, 3_600_000)
        await member.leave()


async def observe(cluster: ProcessCluster) -> set[str]:
    """Return the JSON fields of the documented GET routes, and the metric names with their labels."""
    node, found = cluster.nodes[1], set()
    for route in (key.removeprefix("GET ") for key in read_snapshot()):
        if (route.startswith("/v1/") and route not in STREAMS) or route in ("/livez", "/readyz", "/healthz"):
            path = route
            for placeholder, value in ARGUMENTS.items():
                path = path.replace(placeholder, value)
            status, body = await node.get(path, 30)
            assert status == 200, (path, body)
            found.update(fields(json.loads(body), route))
    _, text = await node.get("/metrics", 30)
    for family in text_string_to_metric_families(text):
        found.update(f"{sample.name} {sorted(sample.labels)}" for sample in family.samples)
    return found


async def test_fields_and_series_remain(previous: Version, tmp_path: Path) -> None:
    async with deploy(previous, tmp_path, "standalone") as cluster:
        await previous.run("application", "populate", tmp_path)
        client = await cluster.client()
        async with client.producer(transactional_id="transfers") as producer, producer.transaction():
            await producer.send("orders", b"{}", key=b"k1")
        async with client.producer() as producer:
            await client.admin.create_topics(["orders.dead"])
            failure = {"flyq-topic": b"orders", "flyq-group": b"billing", "flyq-error": b"ValueError: no price"}
            await producer.send("orders.dead", b"{}", key=b"k1", headers=list(failure.items()))
        # Some series exist only after activity, so both versions are observed after a restart.
        await replace(cluster, previous, cluster.nodes[1])
        admin = (await cluster.client()).admin
        await admin.create_topics(["before"])  # an event for /v1/activity
        await retry_a_job(cluster)
        released = await observe(cluster)
        assert {"/v1/groups/{group:[^/]+}.offsets.lag", "flyq_build_info ['version']"} <= released
        await replace(cluster, CURRENT, cluster.nodes[1])
        await admin.create_topics(["after"])
        await retry_a_job(cluster)

        async def complete() -> bool:
            released.difference_update(await observe(cluster))
            return not released

        try:
            await cluster.until(complete, "every released field has appeared")
        except TimeoutError:
            raise AssertionError(f"missing: {sorted(released)}") from None
