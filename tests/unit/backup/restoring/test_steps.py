"""When the restore of a backup verifies its files, and what it does about damage."""

import shutil
from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from flyq.backup.directory import BackupDirectory
from flyq.backup.manifest import PartitionBackup
from flyq.backup.restoring import steps
from flyq.backup.restoring.plan import RestoreOptions
from flyq.backup.restoring.steps import Choice, Reporter, RestoreSteps
from flyq.model.errors import BrokerUnreachable, CorruptState, TopicExists
from flyq.model.messages.backup import ExportedTopic
from tests.support.backup.fake_remote import FakeRemote
from tests.support.commands import ROOT


class Site(Reporter):
    """A backup without groups, and the cluster that restores it."""

    def __init__(self, path):
        self.path = shutil.copytree(ROOT / "tests/formats/backup_v1", path)
        self.directory = BackupDirectory(str(path))
        self.manifest = self.directory.read_manifest()
        self.manifest.metadata.groups = []
        self.manifest.series = dict.fromkeys(self.manifest.partitions, "b" * 16)
        self.topic = next(name for name in self.manifest.partitions if any(self.manifest.files([name])))
        self.cluster = FakeRemote()
        self.verifying = Mock(wraps=self.verifying)

    def lose_file(self):
        (self.path / next(self.manifest.files([self.topic])).name).unlink()

    async def restore(self, connect=None, *, standby=False):
        options = RestoreOptions([self.topic], access=False, standby=standby)
        restore = RestoreSteps(self.directory, lambda: Choice(self.manifest, options, []), self)
        return await restore.run(connect or (lambda: nullcontext(self.cluster)))


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.setattr(steps, "Remote", lambda cluster: cluster)
    return Site(tmp_path / "backup")


async def test_the_files_are_verified_once(site):
    await site.restore()
    assert site.verifying.call_count == 1 and site.cluster.open_topics() == [site.topic]


async def test_the_plan_is_made_after_the_verification(site):
    def create_topic(size):
        site.cluster.topics[site.topic] = ExportedTopic(site.topic, 9, 9, 1, 1, {})
        return nullcontext(lambda _: None)

    site.verifying = create_topic
    with pytest.raises(TopicExists):
        await site.restore()


async def test_the_error_for_a_backup_has_no_advice_for_a_store(site):
    site.approve = lambda plan: site.lose_file() or True
    for _ in "while restoring", "while verifying":
        with pytest.raises(CorruptState, match=r"is missing$"):
            await site.restore()


async def test_damage_does_not_stop_a_standby_run(site):
    site.lose_file()
    site.approve = lambda plan: False
    _, job = await site.restore(standby=True)
    assert [*job.failures] == [site.topic]


async def test_a_standby_run_reads_no_file_without_its_cluster(site):
    with pytest.raises(BrokerUnreachable):
        await site.restore(Mock(side_effect=BrokerUnreachable("no broker")), standby=True)
    assert not site.verifying.called


async def test_an_empty_partition_keeps_its_offsets(site):
    site.manifest.partitions[site.topic][0] = PartitionBackup(5, [])
    await site.restore()
    assert site.cluster.open_topics() == [site.topic] and site.cluster.offsets(site.topic) == []
