"""Text headers and spans on every send method, of both clients, with serializers and transactions."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import nullcontext
from typing import Any

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import flyq
from flyq import sync
from flyq.host.clock import SystemClock
from tests.support.clients.sync import read

KINDS = {"plain": {}, "typed": {"value_serializer": bytes}, "transactional": {"transactional_id": "paths"}}
FOREIGN = f"00-{'a' * 32}-{'b' * 16}-01"
BURST = 50
"""Enough sends in a row to reach the fast paths."""
COUNT = 2 * BURST + 3
Send = Callable[..., None]


@pytest.fixture(params=[f"{api} {kind}" for api in ("sync", "async") for kind in KINDS])
def send(request: pytest.FixtureRequest, client: sync.Client, address: str, topic: str) -> Send:
    """Create a producer, call `before`, and send `COUNT` records with the headers."""
    api, kind = request.param.split()

    def blocking(headers: Any, before: Callable[[], object]) -> None:
        with client.producer(**KINDS[kind]) as p, p.transaction() if kind == "transactional" else nullcontext():
            before()
            for method in [p.send_and_wait, *[p.send, p.send_nowait] * BURST]:
                method(topic, b"v", headers=headers)
            p.send_many(topic, [(None, b"v", headers), flyq.Message(b"v", headers=headers)])

    async def awaiting(headers: Any, before: Callable[[], object]) -> None:
        async with (
            flyq.connect(address) as own,
            own.producer(**KINDS[kind]) as p,
            p.transaction() if kind == "transactional" else nullcontext(),
        ):
            before()
            await p.send_and_wait(topic, b"v", headers=headers)
            for _ in range(BURST):
                await p.send(topic, b"v", headers=headers)
                p.send_nowait(topic, b"v", headers=headers)
            await p.send_many(topic, [(None, b"v", headers), flyq.Message(b"v", headers=headers)])

    return blocking if api == "sync" else lambda *arguments: asyncio.run(awaiting(*arguments))


@pytest.fixture
def exporter() -> InMemorySpanExporter:
    return InMemorySpanExporter()


@pytest.fixture
def provider(exporter: InMemorySpanExporter) -> TracerProvider:
    provider = TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    return provider


@pytest.fixture
def enable(provider: TracerProvider, monkeypatch: pytest.MonkeyPatch) -> Callable[[], None]:
    return lambda: monkeypatch.setattr(trace, "get_tracer_provider", lambda: provider)


def test_text_headers(send: Send, client: sync.Client, topic: str) -> None:
    send({"a": "é", "b": "", "c": b"\xff"}, lambda: None)
    assert {tuple(r.headers) for r in read(client, topic, COUNT)} == {(("a", b"\xc3\xa9"), ("b", b""), ("c", b"\xff"))}


@pytest.mark.slow
def test_spans(send: Send, client: sync.Client, topic: str, provider, exporter, enable) -> None:
    with provider.get_tracer("test").start_as_current_span("request") as request:
        send(None, enable)
        spans = exporter.get_finished_spans()
        send({"traceparent": FOREIGN}, enable)
    assert len(spans) == COUNT - 1  # `send_many` has one span for its two records
    assert {span.parent.span_id for span in spans} == {request.get_span_context().span_id}
    records = read(client, topic, 2 * COUNT)
    carried = {int(value.split(b"-")[2], 16) for [(_, value)] in (record.headers for record in records[:COUNT])}
    assert carried == {span.context.span_id for span in spans}
    assert {tuple(record.headers) for record in records[COUNT:]} == {(("traceparent", FOREIGN.encode()),)}


def test_failed_sends_after_tracing_is_enabled_late(client: sync.Client, topic: str, exporter, enable) -> None:
    with client.producer(raise_errors=False) as producer:
        producer.send(topic, b"v").result()
        untraced_at = SystemClock().wall_ms()
        while SystemClock().wall_ms() == untraced_at:
            pass
        enable()
        with pytest.raises(flyq.errors.InvalidRecord):
            producer.send(topic, 1)
        producer.send_many(topic, [b"v", 1])
        producer.send("missing", b"v")
    errors = [span.attributes["error.type"].rpartition(".")[2] for span in exporter.get_finished_spans()]
    assert errors == ["InvalidRecord", "InvalidRecord", "UnknownTopic"]


async def test_gathering_deliveries(address: str, topic: str) -> None:
    async with flyq.connect(address) as client, client.producer() as producer:
        for start in 0, 3:  # before and after the topic's metadata has arrived
            results = await asyncio.gather(*[producer.send_nowait(topic, b"v") for _ in range(3)])
            assert [result.offset - start for result in results] == [0, 1, 2]
