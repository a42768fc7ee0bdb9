"""`POST /v1/topics/{name}/records`. Writes are not idempotent, so only refused ones are ever repeated."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import NamedTuple, TypeVar

from aiohttp import web

from flyq.gateway.dispatcher import RequestDispatcher, http_handler
from flyq.gateway.query import flag
from flyq.gateway.request_body import Body, BodyReader, defer_continue
from flyq.gateway.responses import json_response
from flyq.gateway.rest.key_hashes import KeyHashWarnings
from flyq.gateway.rest.produce_input import InputRecord, PartitionWrite, check_expiry, parse_records, plan_writes
from flyq.gateway.rest.produce_outcomes import ProduceOutcomes
from flyq.gateway.rest.produce_schemas import RecordEncoder, codecs_of
from flyq.gateway.upgrade import peer_of
from flyq.host.clock import Clock, stopwatch
from flyq.model import limits
from flyq.model.errors import BrokerBusy, FlyqError, InvalidRequest, error_from_code
from flyq.model.messages import core as m
from flyq.model.plugin_status import PluginStatus
from flyq.model.request import ServiceResult
from flyq.net.registry import ConnectionRegistry
from flyq.protocol import apis
from flyq.protocol.request import Peer, Reply, Request
from flyq.records.partitioner import PARTITIONERS
from flyq.registry.decoder import RecordDecoder
from flyq.registry.writing import RAW

T = TypeVar("T")

_PARAMETERS = ("partial", "raw", "key_codec", "value_codec", "message")
_MAX_INLINE_PARSE_BYTES = 2 * limits.KIB
"""Larger bodies are parsed in a thread."""


class _Plan(NamedTuple):
    """`hashes_keys` says whether the partitioner places any key, and `hashes_tombstone` any tombstone.

    `records` is kept only if some may be sent again.
    """

    writes: list[PartitionWrite]
    warning: str | None
    hashes_keys: bool
    hashes_tombstone: bool
    records: list[InputRecord] | None


class RestProduce:
    """Produces records on behalf of HTTP clients."""

    def __init__(
        self,
        registry: ConnectionRegistry,
        clock: Clock,
        expiry_ms: Callable[[str], int | None],
        compacts: Callable[[str], bool],
        partitioners: dict[str, PluginStatus],
        decoder: RecordDecoder,
    ) -> None:
        """`expiry_ms` returns the age at which retention deletes a topic's records, or None if it never does.

        `compacts` says whether a topic is compacted. The status of each topic's partitioner is added to `partitioners`,
        if it is a plugin.
        """
        self._partitioners = partitioners
        self._decoder = decoder
        self._encoder_lock = asyncio.Lock()  # the subprocess is slow at times, so it must not hold up the parser
        self._expiry_ms = expiry_ms
        self._registry = registry
        self._wall_ms = clock.wall_ms
        self._handler = http_handler(registry)
        self._dispatch = RequestDispatcher(self._handler)
        self._key_hashes = KeyHashWarnings(self._dispatch, compacts, clock.monotonic)
        self._bodies = BodyReader(registry)
        self._parser_lock = asyncio.Lock()  # one parser thread at a time: more would only compete for the GIL
        self._parser = ThreadPoolExecutor(1, thread_name_prefix="flyq-rest-produce")

    async def close(self, application: web.Application) -> None:
        """Stop the parser thread. Register this in the application's `on_cleanup`."""
        await self._key_hashes.close()
        await asyncio.to_thread(self._parser.shutdown)

    def routes(self) -> list[web.RouteDef]:
        return [web.post("/v1/topics/{name}/records", self.produce, expect_handler=defer_continue)]

    async def produce(self, request: web.Request) -> web.Response:
        """Validate the whole body, write it with acks=all, and report the outcome of each record."""
        peer = peer_of(request)
        message = m.MetadataRequest([request.match_info["name"]])
        topic = (await self._dispatch(request, apis.METADATA, message))[0].topics[0]
        if topic.error:
            raise error_from_code(topic.error, topic.message, topic.details)
        is_partial = flag(request.query, "partial")
        encoder = await self._encoder(request, topic.name)
        async with self._bodies.read(request, peer) as body:
            is_small = len(body.data) <= _MAX_INLINE_PARSE_BYTES
            read = partial(self._read, body, topic, encoder, is_partial)
            plan = read() if is_small else await self._in_parser(read)
            if not isinstance(plan, _Plan):
                async with self._encoder_lock:
                    plan = await asyncio.to_thread(plan)
            writes, warning, outcomes = plan.writes, plan.warning, ProduceOutcomes(topic, plan.records)
            if plan.hashes_keys and self._key_hashes.applies_to(topic):
                mismatch = await self._key_hashes.warning(request, topic)
                if mismatch and plan.hashes_tombstone:
                    raise InvalidRequest(f"{mismatch}, or set the tombstone's partition")
                warning = "; ".join(filter(None, (warning, mismatch))) or None
            # Refuse the request now if unsent responses use too much memory. Once the records are written, the
            # client must get their offsets and not an error.
            if not is_small and self._registry.unsent > limits.UNSENT_BYTE_BUDGET:
                raise BrokerBusy("response memory is exhausted by slow clients; retry with backoff")
            with self._registry.track_http_write():
                while writes:
                    for start in range(0, len(writes), limits.MAX_PARTITIONS_PER_REQUEST):
                        part = writes[start : start + limits.MAX_PARTITIONS_PER_REQUEST]
                        for write, result in zip(part, await self._write(peer, topic, part, body), strict=True):
                            outcomes.add(write, result)
                    writes = await self._in_parser(outcomes.next_writes) if outcomes.has_waiting else []
            return json_response(*outcomes.response(warning))

    async def _encoder(self, request: web.Request, topic: str) -> RecordEncoder:
        if request.query.keys() - set(_PARAMETERS):
            raise InvalidRequest(
                f"this request takes no query parameters but {', '.join(_PARAMETERS)}; set key and partition in each "
                "record"
            )
        if set(codecs_of(request.query).values()) != {RAW}:
            await self._decoder.update_subjects()
        return RecordEncoder(self._decoder, topic, request.query)

    async def _in_parser(self, work: Callable[[], T]) -> T:
        async with self._parser_lock:
            return await asyncio.get_running_loop().run_in_executor(self._parser, work)

    def _read(
        self, body: Body, topic: m.TopicInfo, encoder: RecordEncoder, is_partial: bool
    ) -> _Plan | Callable[[], _Plan]:
        """If the records need schemas, return the rest of the work, which blocks."""
        now_ms = self._wall_ms()
        records = parse_records(body.data, now_ms)
        body.data = bytearray()
        if encoder.applies_to(records):
            return lambda: self._plan(encoder.encode(records), now_ms, topic, is_partial)
        return self._plan(records, now_ms, topic, is_partial)

    def _plan(self, records: list[InputRecord], now_ms: int, topic: m.TopicInfo, is_partial: bool) -> _Plan:
        backdated = any(record.timestamp < now_ms for record in records)
        warning = check_expiry(records, now_ms, self._expiry_ms(topic.name)) if backdated else None
        is_plugin = topic.partitioner and not PARTITIONERS.is_built_in(topic.partitioner)
        status = self._partitioners.setdefault(topic.name, PluginStatus()) if is_plugin else None
        hashed = [record for record in records if record.key is not None and record.partition is None]
        hashes_tombstone = any(record.value is None for record in hashed)
        writes = plan_writes(records, topic, status)
        return _Plan(writes, warning, bool(hashed), hashes_tombstone, records if is_partial else None)

    async def _write(
        self, peer: Peer, topic: m.TopicInfo, writes: list[PartitionWrite], body: Body
    ) -> list[m.ProduceResult]:
        partitions = [m.ProducePartition(topic.topic_id, write.partition, len(write.batches)) for write in writes]
        payload = memoryview(bytearray().join(write.batches for write in writes))
        request = Request(apis.PRODUCE, apis.PRODUCE.max_version, 0, m.ProduceRequest(partitions), payload, peer)
        started = stopwatch()
        try:
            result: ServiceResult[m.ProduceResponse] = self._handler(request)
            reply = result if result is None or isinstance(result, Reply) else await result
        except FlyqError as error:
            self._registry.observe(apis.PRODUCE, stopwatch() - started, error.code, None)
            if peer.activity is not None:
                peer.activity.failed(apis.PRODUCE.name, type(error).__name__, topic.topic_id)
            return [m.ProduceResult(**m.error_fields(error))] * len(writes)
        self._registry.observe(apis.PRODUCE, stopwatch() - started, 0, None)
        assert reply is not None, "only acks=0 has no response"
        if peer.activity is not None:
            peer.activity.replied(apis.PRODUCE.name, peer.remote, request.message, payload, reply)
        # The append may still be using the payload, so the body's memory must stay reserved.
        if reply.payload_released is not None:
            body.in_use.append(reply.payload_released)
        return reply.message.partitions
