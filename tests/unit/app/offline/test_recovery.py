"""`raft recover` on the files of a stopped broker."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from flyq.app.offline.recovery import recover_cluster
from flyq.broker.cluster.voter_check import stored_image, stored_voters
from flyq.cli.admin.recover import recover
from flyq.model.errors import UsageError
from flyq.storage.datadir.metadata_index import ACCEPT_OLDER_FILE, write_metadata_index
from tests.support.brokers.stopped_brokers import FS, contents, stopped_cluster


def test_refusals_and_dry_runs_change_nothing(tmp_path: Path) -> None:
    stopped_cluster(tmp_path, 3, observer=True)
    stopped_cluster(tmp_path / "alone", 1, standalone=True)
    before = contents(tmp_path)
    plan = recover_cluster(FS, f"{tmp_path}/1/data", dry_run=True)
    assert (plan.voters, plan.lost, plan.kept) == ([1, 2, 3], [2, 3], [4])
    assert [partition.state for partition in plan.partitions] == ["complete"]
    for path, lost, reason in (
        ("1/data", [1], "broker 1 cannot be lost"),
        ("1/data", [9], "broker 9 cannot be lost"),
        ("1", None, "not the data directory"),
        ("alone/1/data", None, "standalone"),
    ):
        with pytest.raises(UsageError, match=reason):
            recover_cluster(FS, f"{tmp_path}/{path}", lost)
    assert contents(tmp_path) == before


def test_a_lost_broker_that_the_survivor_would_wait_for_is_refused(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("tests.support.brokers.stopped_brokers.HIGHEST_LEVEL", 12)
    stopped_cluster(tmp_path, 3)
    before = contents(tmp_path)
    with pytest.raises(UsageError, match=r"lost broker 2 last ran .* recover with FlyQ 0\.11\.0"):
        recover_cluster(FS, f"{tmp_path}/1/data")
    assert contents(tmp_path) == before


@pytest.mark.parametrize("survivor", [1, 4])
def test_a_voter_or_an_observer_recovers_and_can_repeat_that(tmp_path: Path, survivor: int) -> None:
    stopped_cluster(tmp_path, 3, observer=True)
    data = f"{tmp_path}/{survivor}/data"
    for _ in range(2):
        assert recover_cluster(FS, data).kept == ([4] if survivor == 1 else [])
        image = stored_image(FS, f"{data}/raft", "c")
        assert stored_voters(FS, data, image) == (survivor,)
        assert image.fenced == {1, 2, 3, 4} - {survivor} and image.topics == ("orders",)
        assert image.producers.next_id >= 1_000_000


def test_two_recovered_survivors_use_different_epochs_and_producer_ids(tmp_path: Path) -> None:
    stopped_cluster(tmp_path, 3)
    for survivor in (1, 2):
        recover_cluster(FS, f"{tmp_path}/{survivor}/data", [3])
    one, two = (stored_image(FS, f"{tmp_path}/{survivor}/data/raft", "c") for survivor in (1, 2))
    first, second = (image.topics_by_name["orders"].partitions[0].leader_epoch for image in (one, two))
    assert second - first >= 10_000 and two.producers.next_id - one.producers.next_id >= 1_000_000


def test_metadata_that_is_older_than_the_partitions_must_be_accepted(tmp_path: Path) -> None:
    stopped_cluster(tmp_path, 3)
    data = f"{tmp_path}/1/data"
    write_metadata_index(FS, data, recover_cluster(FS, data, dry_run=True).last_index + 1)
    with pytest.raises(UsageError, match="older than its partitions"):
        recover_cluster(FS, data)
    Path(data, ACCEPT_OLDER_FILE).touch()
    assert recover_cluster(FS, data).voters == [1, 2, 3]


def test_the_preview_mentions_the_remote_store(tmp_path: Path) -> None:
    stopped_cluster(tmp_path, 3)
    result = CliRunner().invoke(recover, [f"{tmp_path}/1/data", "--dry-run"])
    assert result.exit_code == 0 and "the remote store can hold records" in result.output
