"""The commands that read a topic with committed, aborted and open transactions."""

from __future__ import annotations

import asyncio
import json

import pytest

from tests.support.commands import Flyq
from tests.support.transactions.raw_transactions import COMMITTED, END, EVERYTHING, transaction_writer

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module", autouse=True)
def sample(address: str) -> None:
    async def write() -> None:
        async with transaction_writer(address, "ended") as writer:
            await writer.write_sample()
        async with transaction_writer(address, "t") as writer:
            await writer.write_sample()
            await writer.write("one", b"open")

    asyncio.run(write())


@pytest.mark.parametrize("uncommitted", [False, True])
def test_consume_and_tail(flyq: Flyq, uncommitted: bool) -> None:
    options = ["--isolation-level", "read_uncommitted"] * uncommitted
    values = [value for _, value in ([*EVERYTHING, (END, b"open")] if uncommitted else COMMITTED)]
    topic = "t" if uncommitted else "ended"  # otherwise `consume` would wait for the open transaction
    for arguments, expected in (
        (["consume", topic, "-o", "start", "-e"], values),
        (["consume", topic, "-o", "-2", "-e"], values[-2:]),
        (["consume", topic, "-o", "10", "-e"], [b"a4", b"open"] * uncommitted),
        (["consume", topic, "-g", f"g-{uncommitted}", "-o", "start", "-e"], values),
        (["consume", topic, "--where", "key=k", "--order", "newest", "-n", 1], values[-1:]),
        (["tail", "t", "-n", 3], values[-3:]),
    ):
        result = flyq(*arguments, *options)
        assert (result.code, result.out.split()) == (0, expected), arguments


def test_a_reset_to_latest_does_not_skip_an_open_transaction(flyq: Flyq) -> None:
    result = flyq("admin", "groups", "reset-offsets", "reset", "t", "--to-latest", "-y", "--format", "json")
    assert json.loads(result.out)["results"][0]["after"] == END
    offsets = json.loads(flyq("admin", "partitions", "list-offsets", "t", "--format", "json").out)
    assert offsets["partitions"][0]["high_watermark"] == END + 1


def test_perf_reaches_the_end(flyq: Flyq) -> None:
    result = flyq("perf", "consume", "t", "--format", "json")
    assert (result.code, json.loads(result.out)["records"]) == (0, len(COMMITTED))
