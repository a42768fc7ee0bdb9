"""Which bytes of its objects a remote store gives to a restore, and which damage it reports."""

import pytest

from flyq.backup.from_store import source
from flyq.backup.manifest import DataFile
from flyq.model.errors import CorruptState
from tests.support.backup.remote_store import LOG, Store, offsets, run
from tests.support.storage.remote_objects import stored_batch


@pytest.fixture
def store(tmp_path):
    store = Store(tmp_path)
    store.describe()
    return store


def damage(path, offset):
    """Change the last byte of the batch at `offset`."""
    batch = stored_batch(offset)
    data = bytearray(path.read_bytes())
    data[data.index(batch) + len(batch) - 1] ^= 1
    path.write_bytes(data)


def test_a_log_without_objects_or_an_intact_description_is_ignored(store):
    store.add(0, 1)
    store.write("c/2/0-bb/topic-a", b"flyq-topic 1")
    assert store.records() == offsets(0, 1)


@pytest.mark.parametrize(("base", "end"), [(1, 4), (2, 3), (2, 5), (4, 4)])
def test_an_object_must_have_the_offsets_in_its_name(store, base, end):
    path = store.add(base, end, batches=run(2, 4))
    store.add(9, 10)
    store.plan(skipped=[path.name])
    with pytest.raises(CorruptState, match="it holds offsets 2 to 3"):
        store.source.span(f"{LOG}/{path.name}", path.stat().st_size)


def test_a_comparison_reads_only_the_blocks_that_overlap(store):
    store.add(0, 4)
    damage(store.add(3, 30), 15)
    assert store.plan().partitions["t"][0].end_offset == 30


def test_damage_in_the_history_that_is_left_out_does_not_matter(store):
    damage(store.add(0, 30), 20)
    store.add(4, 6, epoch=9)
    assert store.records(history="newer") == offsets(0, 4) + offsets(4, 6, 9)


def test_chunks_have_as_many_blocks_as_fit(store, monkeypatch):
    monkeypatch.setattr(source, "CHUNK_BYTES", 700)
    store.add(0, 25)
    store.add(1, 50)
    assert store.records() == offsets(0, 50)
    files = store.plan().files()
    sizes = [len(chunk.data) for chunk in store.source.read_files(files)]
    assert 350 < max(sizes) <= 700


def test_another_log_of_the_partition_may_have_lower_epochs(store):
    store.add(0, 2, epoch=9)
    store.describe("c/1/0-bb")
    store.add(2, 4, "c/1/0-bb")
    assert store.records() == offsets(0, 2, 9) + offsets(2, 4)


def test_a_file_cannot_begin_inside_a_batch_of_records(store):
    path = store.add(0, 5, batches=[stored_batch(0, 5)])
    store.plan()
    file = DataFile(f"{LOG}/{path.name}", 2, 5, 0, size=path.stat().st_size)
    with pytest.raises(CorruptState, match="no batch begins at offset 2"):
        list(store.source.read_files([file]))
