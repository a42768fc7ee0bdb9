"""The campaign's check of comparisons notices a report."""

import pytest

from tests.chaos.tiered import check_comparisons
from tests.support.backup.backups import produce
from tests.support.clusters.cluster import ProcessCluster

pytestmark = pytest.mark.slow


async def test_a_report_of_a_comparison_is_a_violation(tmp_path):
    (store := tmp_path / "store").mkdir()
    settings = {"FLYQ_STORAGE__REMOTE_URL": str(store)}
    async with ProcessCluster(tmp_path / "cluster", 1, settings=settings, shim=False) as cluster:
        client, configs = await cluster.client(), {"remote.storage.enable": True, "segment.bytes": 4096}
        await client.admin.create_topics({"orders": {"num_partitions": 1, "configs": configs}})
        await produce(client, range(6))

        async def is_uploaded():
            return (await client.admin.describe_logs(["orders"]))[0].log.remote_end_offset > 0

        await cluster.until(is_uploaded, "an upload")
        assert await check_comparisons(cluster, 60) == []
        min(store.glob("*/*/*/0*-*-*")).unlink()
        verified, logged = await check_comparisons(cluster, 60)
        assert "missing" in verified and "has reported" in logged
