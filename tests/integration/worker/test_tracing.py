"""One trace runs from a request through its send, the handler's attempts and the dead letter."""

from __future__ import annotations

import asyncio
import pickle
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from aiokafka import AIOKafkaProducer
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from flyq import Client, ConsumerRecord, Retry
from flyq.client import tracing
from flyq.testing import FlyqBroker
from tests.support.clients.handlers import charge_the_card
from tests.support.groups.queue_workers import working
from tests.support.timeouts import HANG_SECONDS


@pytest.fixture
def spans(monkeypatch: pytest.MonkeyPatch) -> InMemorySpanExporter:
    exporter, provider = InMemorySpanExporter(), TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", provider)  # `set_tracer_provider` cannot be undone
    return exporter


def span(name: str) -> Any:
    return trace.get_tracer("test").start_as_current_span(name)


def paths(spans: InMemorySpanExporter) -> list[str]:
    by_id = {each.context.span_id: each for each in spans.get_finished_spans()}

    def path(each: Any) -> str:
        return each.name if each.parent is None else f"{path(by_id[each.parent.span_id])} > {each.name}"

    return sorted(map(path, by_id.values()))


@pytest.mark.parametrize("in_thread", [False, True])
@pytest.mark.parametrize("kind", ["consumer", "exactly_once", "worker"])
async def test_one_trace(
    spans: InMemorySpanExporter, client: Client, flyq_broker: FlyqBroker, kind: str, in_thread: bool
) -> None:
    def query(record: ConsumerRecord) -> None:
        with span("query"):
            charge_the_card(record)

    async def suspend_and_query(record: ConsumerRecord) -> None:
        await asyncio.sleep(0)
        query(record)

    with span("request"):
        await client.producer().send_and_wait("jobs", b"v", headers={"tenant": "a"})
    options: dict[str, Any] = {"retry": Retry(2, "1ms"), "dead_letter_topic": "dead"}
    if kind == "exactly_once":
        options["exactly_once"] = await client.producer(transactional_id="p").__aenter__()
    reader: Any = client.worker("jobs", group_id="g")
    if kind != "worker":
        reader = client.consumer("jobs", group_id="g", auto_offset_reset="earliest")
    with ThreadPoolExecutor(1) as pool, span("startup"):
        handler, executor = (query, pool) if in_thread else (suspend_and_query, None)
        async with asyncio.TaskGroup() as tasks, reader:
            tasks.create_task(reader.run(handler, executor=executor, **options))
            [letter] = await flyq_broker.aio.read_records("dead", 1, timeout=HANG_SECONDS)

    process = "request > send jobs > process jobs"
    attempts = [process, process, f"{process} > query", f"{process} > query", f"{process} > send dead"]
    assert paths(spans) == ["request", "request > send jobs", *attempts, "startup"]
    last = {each.name: each for each in spans.get_finished_spans()}
    [parent] = [value for name, value in letter.headers if name == "traceparent"]
    assert b"%016x" % last["send dead"].context.span_id in parent
    assert (last["process jobs"].kind, last["send jobs"].kind) == (trace.SpanKind.CONSUMER, trace.SpanKind.PRODUCER)
    assert last["process jobs"].attributes == {
        "messaging.system": "flyq",
        "messaging.operation.name": "process",
        "messaging.operation.type": "process",
        "messaging.destination.name": "jobs",
        "messaging.destination.partition.id": "0",
        "messaging.kafka.offset": 0,
        "messaging.consumer.group.name": "g",
        "messaging.client.id": "w",
        "messaging.flyq.attempt": 2,
        "error.type": "KeyError",
    }


async def test_the_span_of_a_list_links_to_the_sends_of_its_records(
    spans: InMemorySpanExporter, client: Client, flyq_broker: FlyqBroker
) -> None:
    async def handle(records: list[ConsumerRecord]) -> None:
        if records[-1].value == b"bad":
            raise KeyError

    await client.producer().send_many("jobs", [b"a", b"b"])
    await client.producer().send_and_wait("jobs", b"bad")
    async with (
        asyncio.TaskGroup() as tasks,
        client.consumer("jobs", group_id="g", auto_offset_reset="earliest") as reader,
    ):
        tasks.create_task(reader.run(handle, batch_size=3, retry=Retry(1), dead_letter_topic="dead"))
        await flyq_broker.aio.read_records("dead", 1, timeout=HANG_SECONDS)

    single = "send jobs > process jobs"
    assert paths(spans) == ["process jobs", *["send jobs"] * 2, *[single] * 3, f"{single} > send dead"]
    *sends, whole = (each for each in spans.get_finished_spans() if each.parent is None)
    assert {link.context.span_id for link in whole.links} == {each.context.span_id for each in sends}
    assert whole.attributes is not None and whole.attributes["messaging.batch.message_count"] == 3


@pytest.mark.slow
async def test_exactly_once_output_continues_the_trace(
    spans: InMemorySpanExporter, client: Client, flyq_broker: FlyqBroker
) -> None:
    await flyq_broker.aio.create_topic("out")
    await client.producer().send_many("jobs", [b"v"])
    consumer = client.consumer("jobs", group_id="g", auto_offset_reset="earliest")
    async with client.producer(transactional_id="p") as producer, asyncio.TaskGroup() as tasks, consumer:
        tasks.create_task(consumer.run(lambda r: producer.send("out", headers=r.headers), exactly_once=producer))
        [output] = await flyq_broker.aio.read_records("out", 1, timeout=HANG_SECONDS)
    assert paths(spans) == ["send jobs", "send jobs > process jobs", "send jobs > process jobs > send out"]
    assert [name for name, _ in output.headers] == ["traceparent"]


@pytest.mark.slow
async def test_records_of_kafka_clients(spans: InMemorySpanExporter, client: Client, flyq_broker: FlyqBroker) -> None:
    async with AIOKafkaProducer(bootstrap_servers=flyq_broker.kafka_bootstrap_servers) as producer:
        for value in (b"00-%032x-%016x-01" % (7, 8), b"\xff", None):
            await producer.send_and_wait("jobs", b"v", headers=[("traceparent", value)])
    async with working(client, charge_the_card, retry=Retry(2, "1ms")):
        await flyq_broker.aio.wait_for_group("g", "jobs", timeout=HANG_SECONDS)
    traces = [each.context.trace_id for each in spans.get_finished_spans()]
    assert 7 in traces
    assert [traces.count(each) for each in set(traces)] == [3, 3, 3]


async def test_stored_headers_keep_their_trace(spans: InMemorySpanExporter, client: Client) -> None:
    with span("request"):
        headers = tracing.current_headers()
    with span("relay"):
        await client.producer().send_and_wait("jobs", b"v", headers=headers)
    assert paths(spans) == ["relay", "request", "request > send jobs"]


def test_the_context_can_be_sent_to_a_process_pool(spans: InMemorySpanExporter) -> None:
    with span("process"):
        expected, call = tracing.current_headers(), pickle.dumps(tracing.active().bind(tracing.current_headers))
    assert pickle.loads(call)() == expected != []  # noqa: S301


def test_it_can_be_disabled(spans: InMemorySpanExporter, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OTEL_PYTHON_DISABLED_INSTRUMENTATIONS", "redis, flyq")
    assert tracing.active() is None


@pytest.mark.slow
def test_it_is_off_without_a_provider() -> None:
    assert tracing.active() is None
    code = "import sys, flyq.sync; flyq.client.tracing.active(); sys.exit('opentelemetry' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0
