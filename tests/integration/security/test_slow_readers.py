"""TLS clients that request large responses and never read them."""

from __future__ import annotations

import asyncio
import gc
import os
import weakref
from typing import Any

import pytest

from flyq.model.limits import MIB
from flyq.model.messages.core import FetchPartition, FetchRequest
from flyq.protocol import apis

pytestmark = pytest.mark.slow


async def test_unsent_bytes_are_counted_and_freed_on_disconnect(secure: Any) -> None:
    """uvloop's TLS keeps its protocol's methods, so that a closed connection was a circle with megabytes in it."""
    async with secure.connect() as client:
        await client.admin.create_topics(["much"])
        async with client.producer() as producer:
            await producer.send_many("much", [os.urandom(MIB) for _ in range(16)])
        topic = (await client.admin.describe_topics(["much"]))["much"].topic_id
    registry = secure.broker.core.registry
    async with asyncio.timeout(20):
        for known in list(registry.connections):
            await known.closed
    slow = await secure.open(secure.admin_login)
    [served] = registry.connections
    slow._transport.pause_reading()
    request = FetchRequest([FetchPartition(topic, 0, 0, 16 * MIB)], max_bytes=16 * MIB)
    calls = [slow.start_call(apis.FETCH, request) for _ in range(32)]
    async with asyncio.timeout(20):
        while not served._writing_paused:  # noqa: ASYNC110 (no event to wait for)
            await asyncio.sleep(0.001)
    assert registry.unsent == served.unsent > MIB
    tls = weakref.ref(served._transport.get_extra_info("ssl_object"))
    assert tls() is not None
    gc.disable()
    try:
        slow.abort()
        async with asyncio.timeout(20):
            await served.closed
            while tls() is not None:  # noqa: ASYNC110 (the loop's last calls hold it)
                await asyncio.sleep(0.001)
    finally:
        gc.enable()
        await asyncio.gather(*calls, return_exceptions=True)
    assert not registry.unsent
