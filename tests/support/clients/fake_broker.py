"""An in-memory broker that speaks the native protocol over real sockets and can be scripted to misbehave.

Partitions are plain lists of batches; there is no disk, lease or flush. `script` queues actions for an API, one per
request. `always` sets the action for an API whose queue is empty.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

from flyq.client.events import StateEvent
from flyq.host.filesystem import Buffer
from flyq.model.errors import FlyqError, NotLeader, OffsetOutOfRange, TopicExists, UnknownTopic, UnknownTopicId
from flyq.model.limits import MIB
from flyq.model.messages import cluster as c
from flyq.model.messages import core as m
from flyq.model.messages import log as lm
from flyq.model.messages.core import error_fields
from flyq.model.messages.producer import InitProducerIdRequest, InitProducerIdResponse
from flyq.net.listen import close_port
from flyq.protocol import apis
from flyq.protocol.assembler import RECEIVE_BUFFER, ByteBudget, Frame, FrameAssembler
from flyq.protocol.codec import decode_message, encode_error, encode_message
from flyq.protocol.frame import Kind, pack_frame
from flyq.records.header import BatchHeader, iter_headers, stamp
from flyq.records.reader import read_records
from flyq.storage.producers.sequence_check import NEW, check_sequences
from flyq.storage.producers.state import ProducerTable
from tests.support.waiting import until

HANG = "hang"
DROP = "drop"
DROP_AFTER = "drop-after"
"""Script actions: never respond, close the connection before handling the request, or close it instead of responding.

Other actions: a `FlyqError` is sent as an error frame, a callable maps the request to a response, and "ok" handles the
request normally.
"""

Response = tuple[m.Message, Sequence[Buffer]]


class Watch:
    """Lets tests wait for a condition without polling."""

    def __init__(self) -> None:
        self._waiting: list[asyncio.Future[None]] = []

    def notify_waiters(self) -> None:
        """Wake the waiters so that they recheck their conditions."""
        waiting, self._waiting = self._waiting, []
        for future in waiting:
            if not future.done():
                future.set_result(None)

    async def until(self, condition: Callable[[], Any], seconds: float = 10.0) -> None:
        """Wait until `condition()` is true, rechecking after each `notify_waiters`. Raises `TimeoutError`."""
        await until(condition, seconds=seconds, changed=self._next_change)

    def _next_change(self) -> asyncio.Future[None]:
        self._waiting.append(asyncio.get_running_loop().create_future())
        return self._waiting[-1]


class Events(Watch):
    """An `on_state` hook that records its events."""

    def __init__(self) -> None:
        super().__init__()
        self.all: list[StateEvent] = []

    def __call__(self, event: StateEvent) -> None:
        self.all.append(event)
        self.notify_waiters()

    def of(self, kind: str) -> list[StateEvent]:
        """Return the events of one kind."""
        return [event for event in self.all if event.kind == kind]

    async def wait_for(self, kind: str, count: int = 1) -> list[StateEvent]:
        """Wait until at least `count` events of `kind` have arrived, and return them."""
        await self.until(lambda: len(self.of(kind)) >= count)
        return self.of(kind)


class FakeLog:
    """Batches of one partition."""

    def __init__(self) -> None:
        self.batches: list[tuple[BatchHeader, bytes]] = []
        self.start = 0
        self.end = 0
        self.leader = 1
        self.leader_epoch = 1
        self.producers = ProducerTable()

    def append(self, data: bytes) -> list[int]:
        """Append batches and return their base offsets. Duplicates and sequence errors are handled as in P3."""
        found = list(iter_headers(data))
        offsets = check_sequences(self.producers, found, 0) or [NEW] * len(found)
        for i, (position, header) in enumerate(found):
            if offsets[i] != NEW:
                continue
            offsets[i] = self.end
            if header.producer_id >= 0:
                self.producers.appended(*header[9:12], header.last_offset_delta, self.end, 0)
            batch = bytearray(data[position : position + header.size])
            stamp(batch, 0, self.end, self.leader_epoch)
            stamped = header._replace(base_offset=self.end, leader_epoch=self.leader_epoch)
            self.batches.append((stamped, bytes(batch)))
            self.end = stamped.next_offset
        return offsets

    def read(self, offset: int, max_bytes: int) -> bytes:
        """Return whole batches, starting with the one that contains `offset`."""
        out = b""
        for header, batch in self.batches:
            if header.last_offset >= offset:
                if out and len(out) + len(batch) > max_bytes:
                    break
                out += batch
        return out

    def read_backwards(self, before: int, max_bytes: int) -> bytes:
        """Return the whole batches that immediately precede offset `before`."""
        out = b""
        for header, batch in reversed(self.batches):
            if header.base_offset < before and header.last_offset >= self.start:
                if out and len(out) + len(batch) > max_bytes:
                    break
                out = batch + out
        return out

    def records(self) -> list[Any]:
        """Return all records in the log."""
        return list(read_records(b"".join(batch for _, batch in self.batches)))


class FakeTopic:
    """A topic's id, settings and partition logs."""

    def __init__(self, topic_id: int, partitions: int, partitioner: str = "", max_message_bytes: int = 8 * MIB) -> None:
        self.topic_id = topic_id
        self.logs = [FakeLog() for _ in range(partitions)]
        self.partitioner = partitioner
        self.max_message_bytes = max_message_bytes


class FakeBroker(Watch):
    """One broker of a (possibly larger) fake cluster. Brokers of one cluster share `topics` and `members`."""

    def __init__(
        self, broker_id: int = 1, *, cluster_id: str = "fake", same_cluster_as: FakeBroker | None = None
    ) -> None:
        super().__init__()
        self.broker_id = broker_id
        self.cluster_id = cluster_id
        self.topics: dict[str, FakeTopic] = same_cluster_as.topics if same_cluster_as else {}
        self.members: dict[int, FakeBroker] = same_cluster_as.members if same_cluster_as else {}
        self.members[broker_id] = self
        self.index = 10
        self.port = 0
        self.requests: list[tuple[str, m.Message]] = []
        self.scripts: dict[str, deque[Any]] = {}
        self.always: dict[str, Callable[[m.Message, memoryview], Any]] = {}
        self.connections: set[_FakeConnection] = set()
        self.handshake: bytes | None = None
        self.version = "fake"
        self.running = asyncio.Event()
        self.running.set()
        self._server: asyncio.Server | None = None
        self._changed: list[asyncio.Future[None]] = []
        self._next_id = 100
        self._next_producer = 0

    async def __aenter__(self) -> FakeBroker:
        await self.listen()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.stop()

    async def listen(self, port: int = 0) -> None:
        """Listen on a loopback port; 0 picks a free one."""
        loop = asyncio.get_running_loop()
        self._server = await loop.create_server(lambda: _FakeConnection(self), "127.0.0.1", port)
        self.port = self._server.sockets[0].getsockname()[1]

    async def stop(self) -> None:
        """Stop listening and abort the open connections."""
        server, self._server = self._server, None
        if server is not None:
            await close_port(server)
        self.drop_connections()
        self.changed()
        await asyncio.sleep(0)

    @property
    def is_paused(self) -> bool:
        return not self.running.is_set()

    def pause(self) -> None:
        """Simulate SIGSTOP: the kernel still accepts connections and data, but nothing is read."""
        self.running.clear()
        for connection in self.connections:
            connection.transport.pause_reading()

    def resume(self) -> None:
        """Simulate SIGCONT."""
        self.running.set()
        for connection in self.connections:
            if not connection.transport.is_reading():
                connection.transport.resume_reading()

    def action_for(self, api: apis.Api) -> Any:
        """Consume and return the action for the next request to `api`."""
        script = self.scripts.get(api.name)
        return script.popleft() if script else self.always.get(api.name, "ok")

    @property
    def address(self) -> str:
        """host:port."""
        return f"127.0.0.1:{self.port}"

    def drop_connections(self) -> None:
        """Abort all connections, as a crash would."""
        for connection in list(self.connections):
            connection.transport.abort()

    def add_topic(self, name: str, partitions: int = 1, **kwargs: Any) -> FakeTopic:
        """Create a topic."""
        self._next_id += 1
        topic = self.topics[name] = FakeTopic(self._next_id, partitions, **kwargs)
        return topic

    def script(self, api: apis.Api, *actions: Any) -> None:
        """Queue actions for the next requests to `api`."""
        self.scripts.setdefault(api.name, deque()).extend(actions)

    def seen(self, api: apis.Api) -> list[Any]:
        """Return the requests to `api` received so far."""
        return [message for name, message in self.requests if name == api.name]

    def changed(self) -> None:
        """Wake the waiting long polls after a change."""
        self.notify_waiters()
        waiting, self._changed = self._changed, []
        for future in waiting:
            if not future.done():
                future.set_result(None)

    # -- APIs ---------------------------------------------------------------------------------------------

    async def handle(self, api: apis.Api, message: m.Message, payload: memoryview) -> Response | None:
        """Handle a request normally, without a scripted action."""
        if api is apis.FETCH:
            return await self._fetch(message)  # type: ignore[arg-type]
        handler = getattr(self, f"_{api.name}")
        response: Response | None = handler(message, payload)
        return response

    def _api_versions(self, message: Any, payload: memoryview) -> Response:
        ranges = apis.api_ranges()
        return m.ApiVersionsResponse(ranges, self.version, self.cluster_id, self.broker_id, 256 * 1024, 64 * MIB), ()

    def _metadata(self, message: m.MetadataRequest, payload: memoryview) -> Response:
        names = sorted(self.topics) if message.topics is None else message.topics
        page = [name for name in names if name > message.after][:100] if message.topics is None else names
        brokers = [m.BrokerInfo(b.broker_id, "127.0.0.1", b.port) for b in self.members.values()]
        more = page[-1] if message.topics is None and page and page[-1] != names[-1] else ""
        return m.MetadataResponse(self.cluster_id, self.index, 1, brokers, [self._info(n) for n in page], more), ()

    def _describe_cluster(self, message: Any, payload: memoryview) -> Response:
        brokers = [c.BrokerDescription(b.broker_id, "127.0.0.1", b.port) for b in self.members.values()]
        return c.DescribeClusterResponse(self.cluster_id, self.index, 1, brokers), ()

    def _describe_partitions(self, message: c.DescribePartitionsRequest, payload: memoryview) -> Response:
        """Return one partition per page. Only the leader reports the end offsets."""
        found = []
        for name in sorted(self.topics if message.topics is None else message.topics):
            topic = self.topics[name]
            for number, log in enumerate(topic.logs):
                is_leader = log.leader == self.broker_id
                if (is_leader or not message.led_only) and [name, number] > (message.after or ["", -1]):
                    end = log.end if is_leader else -1
                    found.append(
                        c.PartitionDescription(
                            name, topic.topic_id, number, log.leader or None, log.leader_epoch, 0, [1, 2], [1, 2],
                            high_watermark=end, log_end_offset=end,
                        )
                    )  # fmt: skip
        page = [found[0].topic, found[0].partition] if len(found) > 1 else None
        return c.DescribePartitionsResponse(self.index, found[:1], page), ()

    def _info(self, name: str) -> m.TopicInfo:
        topic = self.topics.get(name)
        if topic is None:
            return m.TopicInfo(**error_fields(UnknownTopic(f"there is no topic {name!r}")), name=name)
        parts = [m.PartitionInfo(i, log.leader or None, log.leader_epoch, [1], [1]) for i, log in enumerate(topic.logs)]
        return m.TopicInfo(
            name=name, topic_id=topic.topic_id, partitions=parts, partitioner=topic.partitioner,
            max_message_bytes=topic.max_message_bytes,
        )  # fmt: skip

    def _log(self, ref: m.PartitionRef) -> FakeLog:
        for topic in self.topics.values():
            if topic.topic_id == ref.topic_id:
                log = topic.logs[ref.partition]
                if log.leader != self.broker_id:
                    details = {"leader": log.leader, "leader_epoch": log.leader_epoch}
                    raise NotLeader(f"broker {self.broker_id} is not the leader", details)
                return log
        raise UnknownTopicId(f"there is no topic of id {ref.topic_id}")

    def _produce(self, message: m.ProduceRequest, payload: memoryview) -> Response | None:
        results = []
        position = 0
        for part in message.partitions:
            data = bytes(payload[position : position + part.size])
            position += part.size
            try:
                log = self._log(part)
                offsets = log.append(data)
                results.append(m.ProduceResult(base_offset=offsets[0], next_offset=log.end, offsets=offsets))
            except FlyqError as error:
                if message.acks == 0:
                    raise
                results.append(m.ProduceResult(**error_fields(error)))
        self.changed()
        return None if message.acks == 0 else (m.ProduceResponse(results), ())

    def _init_producer_id(self, message: InitProducerIdRequest, payload: memoryview) -> Response:
        if message.producer_id >= 0:
            return InitProducerIdResponse(message.producer_id, message.producer_epoch + 1), ()
        self._next_producer += 1
        return InitProducerIdResponse(self._next_producer, 0), ()

    async def _fetch(self, message: m.FetchRequest) -> Response:
        deadline = asyncio.get_running_loop().time() + message.max_wait_ms / 1000
        while True:
            results, payload = self._fetch_now(message)
            late = asyncio.get_running_loop().time() >= deadline
            if payload or late or any(r.error for r in results) or self._server is None:
                return m.FetchResponse(results), payload
            future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._changed.append(future)
            try:
                async with asyncio.timeout_at(deadline):
                    await future
            except TimeoutError:
                if future in self._changed:  # `changed` may have removed it just as the timeout fired.
                    self._changed.remove(future)

    def _fetch_now(self, message: m.FetchRequest) -> tuple[list[m.FetchResult], list[bytes]]:
        results: list[m.FetchResult] = []
        payload: list[bytes] = []
        room = message.max_bytes
        for part in message.partitions:
            try:
                log = self._log(part)
                if not log.start <= part.offset <= log.end:
                    where = {"start": log.start, "end": log.end}
                    raise OffsetOutOfRange(f"the log holds {log.start} to {log.end}", where)
                read = log.read_backwards if message.backwards else log.read
                data = read(part.offset, min(part.max_bytes, room)) if room > 0 else b""
            except FlyqError as error:
                results.append(m.FetchResult(**error_fields(error)))
                continue
            room -= len(data)
            results.append(m.FetchResult(size=len(data), high_watermark=log.end, log_start_offset=log.start))
            if data:
                payload.append(data)
        return results, payload

    def _list_offsets(self, message: m.ListOffsetsRequest, payload: memoryview) -> Response:
        results = []
        for query in message.partitions:
            try:
                log = self._log(query)
            except FlyqError as error:
                results.append(m.OffsetResult(**error_fields(error)))
                continue
            if query.at == m.AT_EARLIEST:
                results.append(m.OffsetResult(offset=log.start))
            elif query.at < 0:
                results.append(m.OffsetResult(offset=log.end))
            else:
                found = next((r for r in log.records() if r.timestamp >= query.at), None)
                results.append(m.OffsetResult(offset=found.offset, timestamp=found.timestamp) if found else
                               m.OffsetResult())  # fmt: skip
        return m.ListOffsetsResponse(results), ()

    def _create_topics(self, message: m.CreateTopicsRequest, payload: memoryview) -> Response:
        results = []
        for new in message.topics:
            if new.name in self.topics:
                results.append(m.TopicResult(**error_fields(TopicExists()), name=new.name))
                continue
            topic = self.add_topic(new.name, new.partitions)
            results.append(m.TopicResult(name=new.name, topic_id=topic.topic_id, partitions=new.partitions))
        self.index += 1
        return m.TopicsResponse(results), ()

    def _delete_topics(self, message: m.DeleteTopicsRequest, payload: memoryview) -> Response:
        results = []
        for name in message.topics:
            deleted = self.topics.pop(name, None)
            fields = {} if deleted else error_fields(UnknownTopic())
            results.append(m.TopicResult(**fields, name=name))
        self.index += 1
        return m.TopicsResponse(results), ()

    def _alter_topics(self, message: m.AlterTopicsRequest, payload: memoryview) -> Response:
        for change in message.topics:
            logs = self.topics[change.name].logs
            logs += [FakeLog() for _ in range(change.partitions - len(logs))]
        self.index += 1
        return m.TopicsResponse([m.TopicResult(name=change.name) for change in message.topics]), ()

    def _describe_topics(self, message: m.DescribeTopicsRequest, payload: memoryview) -> Response:
        names = sorted(self.topics) if message.topics is None else message.topics
        found = []
        for name in names:
            info = self._info(name)
            found.append(
                m.TopicDescription(
                    error=info.error, message=info.message, name=name, topic_id=info.topic_id,
                    configs={"retention.ms": m.ConfigValue("1000", "topic")}, partitions=info.partitions,
                )
            )  # fmt: skip
        return m.DescribeTopicsResponse(found), ()

    def _describe_logs(self, message: m.DescribeLogsRequest, payload: memoryview) -> Response:
        logs = [
            m.LogInfo(topic_id=topic.topic_id, partition=i, topic=name, log_end_offset=log.end)
            for name, topic in sorted(self.topics.items())
            for i, log in enumerate(topic.logs)
            if log.leader == self.broker_id and (message.topics is None or name in message.topics)
        ]
        first = 0 if message.after is None else int(message.after[0])
        page = logs[first : first + 2]
        more = [first + 2] if first + 2 < len(logs) else None
        return m.DescribeLogsResponse(page, more), ()

    def _delete_records(self, message: lm.DeleteRecordsRequest, payload: memoryview) -> Response:
        results = []
        for part in message.partitions:
            log = self._log(part)
            if part.before_offset > log.end:
                results.append(lm.DeleteRecordsResult(**error_fields(OffsetOutOfRange("beyond the end"))))
                continue
            log.start = log.end if part.before_offset < 0 else part.before_offset
            results.append(lm.DeleteRecordsResult(log_start_offset=log.start))
        return lm.DeleteRecordsResponse(results), ()


class _FakeConnection(asyncio.BufferedProtocol):
    """One client's connection."""

    def __init__(self, broker: FakeBroker) -> None:
        self._broker = broker
        self._shared = bytearray(RECEIVE_BUFFER)
        self._assembler = FrameAssembler(self._shared, ByteBudget(512 * MIB))
        self._upgraded = False
        self._http = b""
        self._tasks: set[asyncio.Task[None]] = set()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport
        self._broker.connections.add(self)
        if self._broker.is_paused:
            transport.pause_reading()

    def connection_lost(self, exc: Exception | None) -> None:
        self._broker.connections.discard(self)
        for task in self._tasks:
            task.cancel()

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._assembler.get_buffer()

    def buffer_updated(self, nbytes: int) -> None:
        if self._upgraded:
            for frame in self._assembler.received(nbytes):
                self._frame(frame)
            return
        self._http += self._assembler.get_buffer()[:nbytes]
        if self._http.endswith(b"\r\n\r\n"):
            self._upgraded = True
            response = b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: flyq/1\r\nConnection: Upgrade\r\n\r\n"
            self.transport.write(self._broker.handshake or response)

    def _frame(self, frame: Frame) -> None:
        header = frame.header
        if header.kind == Kind.HEARTBEAT:
            self.transport.write(pack_frame(Kind.HEARTBEAT, 0, 0, header.correlation_id, b""))
            return
        api = apis.find_api(header.api_key, header.api_version)
        message = decode_message(api.request, frame.metadata)
        self._broker.requests.append((api.name, message))
        self._broker.notify_waiters()
        task = asyncio.get_running_loop().create_task(self._serve(api, header.correlation_id, message, frame.payload))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _serve(self, api: apis.Api, correlation: int, message: m.Message, payload: memoryview) -> None:
        broker = self._broker
        action = broker.action_for(api)
        if action == HANG:
            return
        if action == DROP:
            self.transport.abort()
            return
        try:
            if isinstance(action, FlyqError):
                raise action
            result = action(message, payload) if callable(action) else await broker.handle(api, message, payload)
            await broker.running.wait()
        except FlyqError as error:
            head = pack_frame(Kind.ERROR, api.key, 1, correlation, encode_error(error))
            self.transport.write(head)
            return
        if action == DROP_AFTER:
            self.transport.abort()
        elif result is not None:
            response, buffers = result
            size = sum(map(len, buffers))
            head = pack_frame(Kind.RESPONSE, api.key, 1, correlation, encode_message(response), size)
            self.transport.write(head)
            for buffer in buffers:
                self.transport.write(buffer)
