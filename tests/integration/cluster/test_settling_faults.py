"""Whatever ends a request at whichever step, each letter is waiting, or was settled once with one receipt."""

import asyncio
import contextlib
from collections import Counter
from itertools import count
from random import Random

import aiohttp
import pytest

import flyq
from flyq import TopicPartition
from flyq.broker.services.dead_letters import settling
from flyq.broker.services.dead_letters.calls import Calls
from flyq.errors import FencedProducer, FlyqError, OutcomeUnknown
from flyq.model.messages import transaction as t
from flyq.model.messages.core import ProduceRequest
from tests.support.clusters.in_process import broker_of, in_process_cluster
from tests.support.dead_letters import letter_headers, stored, waiting_ids
from tests.support.seed import SEED

CHANGES = t.InitTransactionsRequest, t.AddPartitionsToTransactionRequest, ProduceRequest, t.EndTransactionRequest
LETTERS = 4
"""Two transactions, which make nine changes."""


class Site:
    """Each round writes new letters, and interrupts one request before or after one of the broker's changes."""

    def __init__(self, directory, brokers, monkeypatch):
        self.directory, self.brokers, self.random = directory, brokers, Random(SEED)
        self.values, self.faults, self.steps, self.is_dying = {}, {}, count(), False
        attempt = Calls._attempt

        async def with_faults(calls, message, batches):
            if self.is_dying:
                raise FlyqError("a killed broker cannot abort")
            is_change = isinstance(message, CHANGES)
            if is_change and (fault := self.faults.pop(next(self.steps), None)):
                await fault()
            reply = await attempt(calls, message, batches)
            if is_change and (fault := self.faults.pop(next(self.steps), None)):
                await fault()
            return reply

        monkeypatch.setattr(Calls, "_attempt", with_faults)
        monkeypatch.setattr(settling, "TRANSACTION_RECORDS", LETTERS // 2)

    def connect(self):
        return flyq.connect([broker.address for broker in self.brokers])

    async def create(self):
        async with self.connect() as client:
            await client.admin.create_topics({"orders": {"num_partitions": 3}, "dead": {"num_partitions": 2}})
            await client.admin.reset_group_offsets("billing", {TopicPartition("orders", 0): 0})

    async def write(self):
        ids = []
        async with self.connect() as client, client.producer() as producer:
            for number in range(len(self.values), len(self.values) + LETTERS):
                headers, value = letter_headers(number, partition=self.random.randrange(3)), b"%d" % number
                sent = await producer.send_and_wait("dead", value, headers=headers, partition=self.random.randrange(2))
                ids.append(f"{sent.partition}:{sent.offset}")
                self.values[ids[-1]] = value
        return ids

    async def request(self, broker, ids, action="replay"):
        """Use one connection, so that the test knows which broker serves the request."""
        async with flyq.connect(broker.address) as client:
            await getattr(client.admin, f"{action}_dead_letters")("dead", ids)

    async def post(self, broker, ids):
        url = f"http://{broker.address}/v1/dead-letters/dead/settle"
        async with aiohttp.request("POST", url, json={"action": "replay", "ids": ids}, raise_for_status=True):
            pass

    async def run(self, step, kind):
        ids, number = await self.write(), self.random.randrange(len(self.brokers))
        other, reached, has_left = self.brokers[number - 1], asyncio.Event(), asyncio.Event()

        async def fault():
            reached.set()
            if kind == "lost response":
                raise OutcomeUnknown("no response")
            if kind == "overtaken":
                await self.request(other, self.random.sample(ids, 2), self.random.choice(["replay", "discard"]))
            else:
                await has_left.wait()

        self.faults, self.steps = {step: fault}, count()
        send = self.post if kind == "tab closed" else self.request
        request = asyncio.create_task(send(self.brokers[number], ids))
        await asyncio.wait_for(reached.wait(), 60)
        if kind in ("abandoned", "tab closed"):
            request.cancel()
        elif kind == "killed":
            request.cancel()  # or the client would try another broker
            self.is_dying = True
            await self.brokers[number].stop(clean=False)
            self.is_dying = False
            self.brokers[number] = broker_of(self.directory, number + 1)
            await self.brokers[number].start()
        allowed = {"lost response": (), "overtaken": (FencedProducer,)}.get(kind, (FlyqError, asyncio.CancelledError))
        with contextlib.suppress(*allowed):
            await request
        if kind != "killed":
            has_left.set()
        # The next request aborts what a killed broker has left open.
        await self.request(self.random.choice(self.brokers), (await self.write())[:1], "discard")
        await self.check()
        return ids

    async def check(self):
        async with self.connect() as client:
            records, waiting = await stored(client, "orders"), await waiting_ids(client, "dead")
            receipts = await client.admin.dead_letter_history("dead", limit=10_000)
        assert Counter(waiting + [letter for receipt in receipts for letter in receipt.ids]) == Counter([*self.values])
        replayed = {
            (run.partition, run.offset + index): self.values[letter]
            for receipt in receipts
            for run in receipt.records
            for index, letter in enumerate(run.ids)
        }
        assert {(record.partition, record.offset): record.value for record in records} == replayed
        assert len(replayed) == sum(len(receipt.ids) for receipt in receipts if receipt.action == "replay")
        return waiting


@pytest.mark.parametrize(
    ("size", "kinds", "steps"),
    [
        pytest.param(1, ["killed", "abandoned", "tab closed", "lost response"], 2, marks=pytest.mark.slow),
        pytest.param(3, ["overtaken"], 4, marks=pytest.mark.slow),
        *(pytest.param(1, [kind], 18, marks=pytest.mark.heavy) for kind in ("killed", "abandoned", "tab closed")),
        *(pytest.param(3, [kind], 18, marks=pytest.mark.heavy) for kind in ("killed", "lost response", "overtaken")),
    ],
    ids=str,
)
async def test_each_letter_waits_or_has_one_receipt(tmp_path, monkeypatch, size, kinds, steps):
    async with in_process_cluster(tmp_path, size) as brokers:
        site = Site(tmp_path, brokers, monkeypatch)
        await site.create()
        for kind in kinds:
            for step in site.random.sample(range(18), steps):
                ids = await site.run(step, kind)
                await site.request(site.random.choice(brokers), ids)
                assert set(ids).isdisjoint(await site.check())
