"""A remote store in a directory, whose objects and descriptions a test writes itself."""

from flyq.backup.from_store.manifest import StoreOptions, store_manifest
from flyq.backup.from_store.source import StoreSource
from flyq.backup.storage import LocalStorage
from flyq.model.remote_description import DescribedTopic, Description, encode_description
from flyq.records.header import iter_headers
from tests.support.storage.remote_objects import encoded, stored_batch

LOG = "c/1/0-aa"


class Store:
    def __init__(self, root):
        self.root, self.count = root, 0

    def write(self, name, data):
        (path := self.root / name).parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(data)
        return path

    def describe(self, prefix=LOG, name="t", partitions=1, created_ms=1, index=1, slot="a", **more):
        fields = {"replication_factor": 1, "brokers": 1, "configs": {}, "defaults": {}} | more
        topic = DescribedTopic(name, created_ms, partitions, **fields)
        return self.write(f"{prefix}/topic-{slot}", encode_description(Description(0, index, topic)))

    def add(self, base, end, prefix=LOG, batches=None, **options):
        data = encoded(batches or run(base, end, **options), 250).data
        self.count += 1
        return self.write(f"{prefix}/{base:020d}-{end:020d}-{self.count:016x}", data)

    def plan(self, *names, **options):
        self.source = StoreSource(LocalStorage(str(self.root)))
        manifest, self.warnings = store_manifest(self.source, names, StoreOptions(**options), 10**12)
        return manifest

    def records(self, **options):
        """Return the offset and leader epoch of each batch that has records. The batches must be contiguous."""
        [partition] = self.plan(**options).partitions["t"]
        assert not self.source.problems(partition.files, lambda _: None)
        headers = [it for chunk in self.source.read_files(partition.files) for _, it in iter_headers(chunk.data)]
        assert [it.next_offset for it in headers] == [*(it.base_offset for it in headers[1:]), partition.end_offset]
        return [(it.base_offset, it.leader_epoch) for it in headers if it.record_count]

    def warned(self, text):
        return any(text in warning for warning in self.warnings)


def run(base, end, **options):
    return [stored_batch(offset, **options) for offset in range(base, end)]


def offsets(base, end, epoch=0):
    return [(offset, epoch) for offset in range(base, end)]
