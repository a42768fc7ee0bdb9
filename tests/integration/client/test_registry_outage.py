"""No valid record is skipped or becomes a dead letter while a schema registry is unavailable."""

import asyncio
import json
import re
import threading
import urllib.error
from datetime import timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import httpx
import pytest
from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroDeserializer

import flyq
from flyq.client.decoder_outages import MIN_RETRY_SECONDS, outage_delay
from flyq.errors import HandlerFailed, UndecodableRecord
from tests.support.timeouts import HANG_SECONDS

pytestmark = pytest.mark.slow

DISCONNECT = 0
RETRY = flyq.Retry(2, "1ms")
UNKNOWN_SCHEMA = b"\0\0\0\0\x09\0"


class Registry(BaseHTTPRequestHandler):
    def do_GET(self):
        status = self.server.failures.pop() if self.server.failures else 200 if "/ids/1" in self.path else 404
        if status != DISCONNECT:
            self.respond(status, {"schema": self.server.schema} if status == 200 else {"error_code": status})

    def do_POST(self):
        self.server.schema = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["schema"]
        self.respond(200, {"id": 1})

    def respond(self, status, body):
        self.send_response(status)
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())

    def log_message(self, *_):
        pass


@pytest.fixture
def registry(monkeypatch):
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with ThreadingHTTPServer(("127.0.0.1", 0), Registry) as server:
        server.failures, server.schema, server.url = [], '"long"', f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


@pytest.fixture
async def client(flyq_broker):
    async with flyq.connect(flyq_broker.bootstrap_servers) as client:
        await client.admin.create_topics({name: {"num_partitions": 1} for name in ("numbers", "orders", "dead")})
        async with client.producer() as producer:
            await producer.send_many("numbers", [None, b"\0\0\0\0\1\2", UNKNOWN_SCHEMA, b"\0\0\0\0\1\4"])
        yield client


def reader(client, registry, source):
    decode = AvroDeserializer(SchemaRegistryClient({"url": registry.url, "max.retries": 0}))
    if source == "queue":
        return client.worker("numbers", group_id="g", value_deserializer=decode)
    group_id = "g" if source == "group" else None
    return client.consumer("numbers", group_id=group_id, value_deserializer=decode, auto_offset_reset="earliest")


@pytest.mark.parametrize("source", ["group", "queue"])
async def test_an_outage_may_outlast_the_attempts(flyq_broker, client, registry, source):
    registry.failures, values = [503, DISCONNECT, 429] * 4, asyncio.Queue()
    async with asyncio.timeout(HANG_SECONDS), reader(client, registry, source) as consumer:
        run = asyncio.create_task(consumer.run(values.put, retry=RETRY, dead_letter_topic="dead"))
        letters = await flyq_broker.aio.read_records("dead", 1)
        assert not registry.failures and [letter.value for letter in letters] == [UNKNOWN_SCHEMA]
        assert {(await values.get()).value for _ in range(3)} == {None, 1, 2}
    await run


@pytest.mark.parametrize("source", ["group", "queue"])
@pytest.mark.parametrize("timeout", [timedelta(0), "300ms"])
async def test_the_wait_can_be_limited(flyq_broker, client, registry, source, timeout, caplog):
    registry.failures, retry = [500] * 10_000, flyq.Retry(2, "1ms", max_outage=timeout)
    async with asyncio.timeout(HANG_SECONDS), reader(client, registry, source) as consumer:
        run = asyncio.create_task(consumer.run(asyncio.Queue().put, retry=retry, dead_letter_topic="dead"))
        assert len(await flyq_broker.aio.read_records("dead", 3)) == 3
    await run
    is_named = re.search(r"numbers-0 offset 1: attempt 2 .*max_outage", caplog.text)
    lookups = 10_000 - len(registry.failures)
    assert (is_named and lookups >= 9) if timeout else (not is_named and lookups == 6)


@pytest.mark.parametrize("timeout", ["-1s", "soon", 600, True, timedelta(seconds=-1)])
def test_an_invalid_limit_is_refused(timeout):
    with pytest.raises(flyq.errors.UsageError, match="max_outage"):
        flyq.Retry(max_outage=timeout)


async def test_a_queue_without_dead_letters_drops_no_valid_job(client, registry):
    registry.failures, values = [503] * 9, asyncio.Queue()
    async with asyncio.timeout(HANG_SECONDS), reader(client, registry, "queue") as worker:
        run = asyncio.create_task(worker.run(values.put, retry=flyq.Retry(1, "1ms"), dead_letter_topic=None))
        assert {(await values.get()).value for _ in range(3)} == {None, 1, 2}
    await run


async def test_a_group_without_dead_letters_stops_at_the_record(client, registry):
    registry.failures = [503] * 2
    async with reader(client, registry, "group") as consumer:
        with pytest.raises(HandlerFailed, match=r"offset 1: .*503"):
            await consumer.run(asyncio.Queue().put, retry=RETRY, concurrency=1)
    assert not registry.failures


@pytest.mark.parametrize("source", ["plain", "group"])
@pytest.mark.parametrize("way", ["getone", "getmany"])
async def test_skip_corrupt_skips_only_the_malformed_record(client, registry, source, way):
    registry.failures, records, skipped = [503], [], []
    async with asyncio.timeout(HANG_SECONDS), reader(client, registry, source) as consumer:
        while len(records) + len(skipped) < 4:
            try:
                if way == "getone":
                    records.append(await consumer.getone())
                else:
                    records += (await consumer.getmany(timeout_ms=50)).get(flyq.TopicPartition("numbers", 0), [])
            except UndecodableRecord as error:
                skipped += [error.record.value for _ in consumer.skip_corrupt()]
    assert ([record.value for record in records], skipped) == ([None, 1, 2], [UNKNOWN_SCHEMA])


def caused(error, cause):
    error.__cause__ = cause
    return error


@pytest.mark.parametrize(
    ("error", "seconds"),
    [
        (flyq.RetryAfter(7), 7),
        (caused(RuntimeError(), ConnectionRefusedError()), 1),
        (httpx.HTTPStatusError("", request=None, response=httpx.Response(502)), 1),
        (urllib.error.HTTPError("", 503, "", {}, None), 1),
        (urllib.error.HTTPError("", 404, "", {}, None), None),
        (caused(flyq.Fail(), TimeoutError()), None),
        (OSError("Invalid data stream"), None),
        (FileNotFoundError(), None),
    ],
)
def test_which_errors_are_outages(error, seconds):
    assert outage_delay(error) == seconds


async def test_an_error_that_the_reader_is_handling_is_no_outage(client):
    async with client.consumer("numbers", value_deserializer=int, auto_offset_reset="earliest") as consumer:
        try:
            raise TimeoutError
        except TimeoutError:
            await consumer.getone()
            with pytest.raises(UndecodableRecord) as raised:
                await consumer.getone()
        assert raised.value.retry_after is None and consumer.skip_corrupt()


async def test_polling_without_a_timeout_is_no_busy_loop(client):
    def decode(value):
        raise flyq.RetryAfter(3600)

    async with client.consumer("numbers", value_deserializer=decode, auto_offset_reset="earliest") as consumer:
        await consumer.getone()
        timer = asyncio.create_task(asyncio.sleep(MIN_RETRY_SECONDS))
        for _ in range(4):
            with pytest.raises(UndecodableRecord):
                await consumer.getmany()
        assert timer.done()
