"""The `broker-16KiB` rows: a broker's produce throughput without a client's cost, and its baseline.

Requests are encoded before timing starts and sent on a blocking socket. The baseline server gets messages of the same
size, with as many in flight, so its rate is the upper bound for a Python program.
"""

from __future__ import annotations

import asyncio
import socket
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from bench.flyq_cluster import request_metadata
from bench.headline.baseline_server import ACK_BYTES, READY_PREFIX
from bench.headline.brokers import Topic
from bench.headline.meter import Sample, verify
from bench.options import Options
from bench.payload import value_lists
from bench.process import Child
from flyq.model.messages.core import ProducePartition, ProduceRequest
from flyq.net.client import UPGRADE_PATH, UPGRADE_PROTOCOL
from flyq.protocol import apis
from flyq.protocol.codec import encode_message
from flyq.protocol.frame import FRAME_SIZE, Kind, pack_frame
from flyq.protocol.frame_parser import parse_frame_header
from flyq.records.builder import encode_batch

_VALUE_BYTES, _BATCH_RECORDS = 1016, 16
"""Together they make a batch of about 16 KiB."""
_DISTINCT_BATCHES = 64
_MAX_IN_FLIGHT = 8
_MAX_BYTES_PER_SECOND = 1 << 30
"""A run ends early after this much per planned second, which bounds its disk usage."""
_TIMEOUT_SECONDS = 30
_RECEIVE_BYTES = 64 * 1024


def _batches() -> list[bytearray]:
    timestamps = [time.time_ns() // 1_000_000] * _BATCH_RECORDS
    lists = value_lists(_VALUE_BYTES, _BATCH_RECORDS)[:_DISTINCT_BATCHES]
    return [encode_batch(timestamps, None, values) for values in lists]


def _connect(address: str, timeout: float | None) -> socket.socket:
    host, _, port = address.rpartition(":")
    connection = socket.create_connection((host, int(port)), timeout)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection


def _receive(connection: socket.socket) -> bytes:
    data = connection.recv(_RECEIVE_BYTES)
    if not data:
        raise RuntimeError("the server closed the connection")
    return data


def _send_for(
    seconds: float, connection: socket.socket, requests: Sequence[bytes], read_responses: Callable[[], int]
) -> Sample:
    """Send the requests repeatedly. `read_responses` waits for data and returns the total number of responses."""
    max_requests = _MAX_BYTES_PER_SECOND * max(seconds, 0.1) / (_VALUE_BYTES * _BATCH_RECORDS)
    sent = acknowledged = 0
    begin = time.perf_counter()
    while sent < max_requests and time.perf_counter() - begin < seconds:
        while sent - acknowledged >= _MAX_IN_FLIGHT:
            acknowledged = read_responses()
        connection.sendall(requests[sent % len(requests)])
        sent += 1
    while acknowledged < sent:
        acknowledged = read_responses()
    records = sent * _BATCH_RECORDS
    return {"records": records, "rate": records / (time.perf_counter() - begin)}


def _produce(address: str, requests: Sequence[bytes], seconds: float) -> Sample:
    """Responses are only counted, because decoding them would cost as much as the broker's work."""
    unparsed, responses = b"", 0

    def read_responses() -> int:
        nonlocal unparsed, responses
        data, position = unparsed + _receive(connection), 0
        while len(data) - position >= FRAME_SIZE:
            header = parse_frame_header(data, _RECEIVE_BYTES, _RECEIVE_BYTES, position)
            end = position + FRAME_SIZE + header.body_size
            if end > len(data):
                break
            if header.kind != Kind.RESPONSE:
                raise RuntimeError(f"the broker sent an error: {data[position + FRAME_SIZE : end]!r}")
            position, responses = end, responses + 1
        unparsed = data[position:]
        return responses

    with _connect(address, _TIMEOUT_SECONDS) as connection:
        headers = f"Host: {address}\r\nConnection: Upgrade\r\nUpgrade: {UPGRADE_PROTOCOL}\r\n"
        connection.sendall(f"GET {UPGRADE_PATH} HTTP/1.1\r\n{headers}\r\n".encode())
        response = _receive(connection)
        if b" 101 " not in response or not response.endswith(b"\r\n\r\n"):
            raise RuntimeError(f"the broker refused the protocol upgrade: {response[:200]!r}")
        return _send_for(seconds, connection, requests, read_responses)


async def measure_broker(address: str, topic: Topic, options: Options) -> Sample:
    """Produce to partition 0 of a single broker, and verify the end offset."""
    [info] = (await request_metadata(address, [topic.name], _TIMEOUT_SECONDS)).topics
    api, requests = apis.PRODUCE, []
    for correlation_id, batch in enumerate(_batches(), 1):
        partition = ProducePartition(info.topic_id, 0, len(batch), info.partitions[0].leader_epoch)
        metadata = encode_message(ProduceRequest([partition], -1, _TIMEOUT_SECONDS * 1000))
        requests.append(
            pack_frame(Kind.REQUEST, api.key, api.max_version, correlation_id, metadata, len(batch)) + batch
        )
    sample = await asyncio.to_thread(_produce, address, requests, options.seconds)
    verify(int(sample["records"]), await topic.count_records())
    return sample


async def measure_baseline(options: Options) -> Sample:
    def read_responses() -> int:
        data = _receive(connection)
        while len(data) % ACK_BYTES:
            data += _receive(connection)
        return int.from_bytes(data[-ACK_BYTES:], "big")

    message = bytes(_batches()[0])
    with tempfile.TemporaryDirectory(prefix="baseline-", dir=options.directory) as directory:
        command = sys.executable, "-m", "bench.headline.baseline_server", str(len(message)), f"{directory}/log"
        server = await Child.start(*command, log=Path(directory) / "stderr")
        try:
            port = await server.read_line(READY_PREFIX, _TIMEOUT_SECONDS)
            with _connect(f"127.0.0.1:{port}", None) as connection:
                return _send_for(options.seconds, connection, [message], read_responses)
        finally:
            await server.kill()
