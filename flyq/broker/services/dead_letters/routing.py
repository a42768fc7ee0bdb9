"""Makes the record that replays a letter: its topic, partition, headers and, after an edit, value."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from random import Random

from flyq.broker.services.context import ClusterContext
from flyq.broker.services.dead_letters.calls import Calls
from flyq.broker.services.dead_letters.edits import encode_edit
from flyq.broker.services.dead_letters.replays import Destination, Replay, failed_groups
from flyq.broker.services.dead_letters.transaction import Send
from flyq.model.dead_letters import EDITOR_HEADER, own_headers, replay_headers
from flyq.model.errors import error_from_code
from flyq.model.inputs.typed_names import id_text
from flyq.model.messages import core as m
from flyq.model.names import RECEIPTS_TOPIC
from flyq.records.message import StoredRecord
from flyq.records.partitioner import DEFAULT_PARTITIONER, PARTITIONERS, Partitioner, choose_partition
from flyq.registry.decoder import RecordDecoder

_UNPLACED = -1


class Router:
    """For one request. Call `find_topics` and set `destination` first. `edit` is the new value as the user gave it."""

    def __init__(
        self, cluster: ClusterContext, decoder: RecordDecoder, calls: Calls, to: str | None, edit: bytes | None
    ) -> None:
        self._cluster, self._decoder, self._calls, self._edit = cluster, decoder, calls, edit
        self.destination = Destination(to, ())
        self._topics: dict[str, m.TopicInfo] = {}
        self._uses_append_time: set[str] = set()

    async def find_topics(self, sources: Iterable[str | None]) -> list[m.TopicInfo]:
        """Return the destinations that exist and that the user may write. Raises the error of an unknown `to`."""
        to, image = self.destination.topic, self._cluster.image()
        names = [to] if to is not None else [name for name in set(sources) if name and image.topic(name)]
        for topic in (await self._calls(m.MetadataRequest(names), m.MetadataResponse)).topics:
            if topic.error and to is not None:
                raise error_from_code(topic.error, topic.message, topic.details)
            is_writable = not topic.error and topic.may_write and topic.name != RECEIPTS_TOPIC
            if is_writable and (state := image.topic(topic.name)) is not None:
                self._topics[topic.name] = topic
                configs = {**self._cluster.topic_defaults, **image.effective_configs(state)}
                if configs.get("message.timestamp.type") == "LogAppendTime":
                    self._uses_append_time.add(topic.name)
        return list(self._topics.values())

    def refusal(self, replay: Replay) -> str:
        """Return why a record cannot be replayed, or an empty string."""
        first, destination = replay[0], self.destination
        topic = destination.topic or first.source_topic
        if destination.addressed and first.group is None:
            return "it does not name its group; replay it for all groups instead"
        if topic is None:
            return "it does not name its source topic; name a topic to replay it to"
        if topic not in self._topics:
            return f"there is no topic {topic!r:.300} that this user may write; create it, or allow `write`"
        if destination.addressed and not destination.reaches(first, first.group):  # every handler would skip it
            return (
                f"group {id_text(first.group or b''):.300} no longer reads {topic}, or you may not describe it; "
                "start it, allow `describe`, or replay for all groups instead"
            )
        return ""

    async def route(self, replay: Replay, record: StoredRecord) -> Send:
        """Return what to write for a replay without a `refusal`. Pass the results to `place`."""
        first, now_ms = replay[0], self._cluster.wall_ms()
        topic = self._topics[self.destination.topic or first.source_topic or ""]
        # The first producer may have had another partitioner, so the key alone does not give the partition.
        partition = first.source_partition
        if topic.name != first.source_topic or partition is None or partition >= len(topic.partitions):
            partition = _UNPLACED
        value, headers = record.value, own_headers(record.headers)
        if self._edit is not None:
            value = await encode_edit(self._decoder, record, self._edit)
            headers = [pair for pair in headers if pair[0] != EDITOR_HEADER]
            headers.append((EDITOR_HEADER, self._calls.peer.principal.encode()))
        if self.destination.addressed:
            timestamp = None if topic.name in self._uses_append_time else now_ms
            headers += replay_headers(failed_groups(replay), topic.name, timestamp, record.key, value)
        return Send(first.id, topic, partition, record.key, value, headers, now_ms)

    async def place(self, sends: list[Send]) -> list[Send]:
        """Let each topic's partitioner choose the partitions that are still open. Raises `InvalidConfig`."""
        for name in {send.topic.name for send in sends if send.partition == _UNPLACED}:
            partitioner = self._topics[name].partitioner or DEFAULT_PARTITIONER
            sends = await asyncio.to_thread(PARTITIONERS.call, partitioner, partial(_place, name, sends), None)
        return sends


def _place(topic: str, sends: Sequence[Send], make: Callable[[Random], Partitioner]) -> list[Send]:
    partitioner = make(Random())
    return [
        send._replace(partition=choose_partition(partitioner, send.key, len(send.topic.partitions)))
        if send.partition == _UNPLACED and send.topic.name == topic
        else send
        for send in sends
    ]
