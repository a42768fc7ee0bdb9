"""A handler can leave a job to other workers, but never until retention removes it."""

import asyncio
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta

import pytest

import flyq
from flyq.client.handlers.failure import Postpone
from tests.support.timeouts import HANG_SECONDS

pytestmark = pytest.mark.slow


@asynccontextmanager
async def running(client, handler, timestamp=None):
    async with asyncio.timeout(HANG_SECONDS), client.producer() as producer, client.worker("jobs", group_id="g") as w:
        await producer.send_and_wait("jobs", b"job", timestamp=timestamp)
        run = asyncio.create_task(w.run(handler, dead_letter_topic="dead", retry=flyq.Retry(1)))
        yield
    await run


async def test_it_uses_no_attempt(client):
    async def handle(record):
        attempts.append(flyq.current_attempt().number)
        if len(attempts) < 8:
            raise Postpone(LookupError("unknown"), 1)
        done.set()

    attempts, done = [], asyncio.Event()
    async with running(client, handle):
        await done.wait()
    assert attempts == [1] * 8
    assert (client.events.counts["job_postponed"], client.events.counts["dead_letter"]) == (7, 0)


async def test_a_job_that_would_expire_becomes_a_dead_letter(client):
    async def handle(record):
        raise Postpone(LookupError("unknown"), 30_000)

    nearly_expired = datetime.now(UTC) - timedelta(days=7, minutes=-60, seconds=-20)
    async with (
        running(client, handle, nearly_expired),
        client.consumer("dead", auto_offset_reset="earliest") as letters,
    ):
        assert dict((await letters.getone()).headers)["flyq-error"] == b"LookupError: unknown"
    assert client.events.counts["job_postponed"] == 0
