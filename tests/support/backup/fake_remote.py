"""Stands for the cluster of a restore, so that fast tests can run all of its steps."""

from msgspec.structs import replace

from flyq.model.messages import backup as b
from flyq.protocol import apis
from flyq.records.header import iter_headers


class FakeRemote:
    """Has the methods of `Remote`. All partitions that a restore exports have the same offsets and size."""

    principal = "admin"
    risks = b.RestoreRisks()
    has_remote_store = True
    index = 1

    def __init__(self):
        self.topics = {}
        self.space = {1: None}
        self.changes = []
        """The API of each request that was not only validated."""
        self.log_start = 0
        self.log_end = 1
        self.log_size = 0
        self.transactional = False
        self._restored = {}

    def open_topics(self):
        return [name for name, topic in self.topics.items() if not topic.incomplete]

    def offsets(self, name="t", partition=0):
        """Return the first offset of each restored batch that has records."""
        return [header.base_offset for header in self._restored[name, partition] if header.record_count]

    async def metadata(self):
        return b.ClusterMetadata("target", brokers=len(self.space), topics=list(self.topics.values()))

    async def usable_space(self):
        return self.space

    async def free_space(self):
        return self.space

    async def call(self, api, request):
        if getattr(request, "validate_only", False):
            return b.RestoreTopicResponse(0), b""
        self.changes.append(api)
        assert api is apis.RESTORE_TOPIC
        new = request.topic
        if request.complete is not None:
            self.topics[new.name] = replace(self.topics[new.name], incomplete=False)
        elif new.name not in self.topics:
            fields = new.partitions, new.replication_factor, new.configs, request.backup_id
            self.topics[new.name] = b.ExportedTopic(new.name, len(self.topics) + 1, 99, *fields, incomplete=True)
        return b.RestoreTopicResponse(self.topics[new.name].topic_id), b""

    async def call_leader(self, topic, api, request, payload=()):
        if api is apis.EXPORT_RECORDS:
            bounds = {"log_start_offset": self.log_start, "log_end_offset": self.log_end}
            return b.ExportRecordsResponse(log_size=self.log_size, transactional=self.transactional, **bounds), b""
        log = self._restored.setdefault((topic, request.partition), [])
        for _, header in iter_headers(b"".join(payload)):
            assert header.base_offset == (log[-1].next_offset if log else 0)
            log.append(header)
        return b.RestoreRecordsResponse(next_offset=log[-1].next_offset if log else 0), b""
