"""Where the response of a Kafka API is encoded."""

from __future__ import annotations

import threading
from types import SimpleNamespace
from typing import Any

import pytest

from flyq.kafka import api
from flyq.kafka.codec import encode
from flyq.kafka.tables import metadata as t
from flyq.kafka.wire import Reader


@pytest.mark.parametrize(("partitions", "is_inline"), [(10, True), (api.MAX_INLINE_ITEMS // 10, False)])
async def test_only_a_large_response_is_encoded_in_a_worker(
    monkeypatch: pytest.MonkeyPatch, partitions: int, is_inline: bool
) -> None:
    topic = t.MetadataTopic(name="t", partitions=[t.MetadataPartition()] * partitions)
    response = t.MetadataResponse(topics=[topic] * 10)
    threads = []

    def recording_encode(*arguments: Any) -> bytes:
        threads.append(threading.current_thread())
        return encode(*arguments)

    async def handler(*_: object) -> t.MetadataResponse:
        return response

    monkeypatch.setattr(api, "encode", recording_encode)
    declared = api.api(3, "Metadata", (0, 12), 9, t.MetadataRequest, t.MetadataResponse, handler)
    call = SimpleNamespace(version=12, flexible=True, throttle_ms=lambda: 0)
    body = await declared.serve(call, Reader(memoryview(encode(t.MetadataRequest(), 12, True)), True))
    assert body == [encode(response, 12, True)]
    assert [thread is threading.current_thread() for thread in threads] == [is_inline]
