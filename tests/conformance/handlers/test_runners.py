"""Passes change no result: both runners get the same seeded records and failures."""

import asyncio
from collections import Counter, defaultdict
from random import Random

import pytest

import flyq
from flyq.client.group.run.passes import PassRunner
from tests.conformance.handlers.application import TOO_LARGE
from tests.support.clients import plain_runner
from tests.support.seed import SEED
from tests.support.timeouts import HANG_SECONDS
from tests.support.transactions.client import wait_for_slow_responses
from tests.support.waiting import until

pytestmark = pytest.mark.slow

COUNT, PARTITIONS, ATTEMPTS = 400, 2, 3
SENDS = {"no_send": [], "two_sends": [True, True], "bad_send": [False], "bad_second_send": [True, False]}
"""Whether each send of an attempt is valid, unless it makes one valid send."""
UNUSUAL = ["suspends", "suspends_long", "raises", "raises_later", "fails", "delays", *SENDS]
OPENING = 10
"""Each partition begins with this many ordinary records, so that a pass runs with any seed."""


def make_plans(random):
    """For each record, its key and what each attempt does. Long stretches of ordinary records let passes run."""
    plans = [(None, ["succeeds"])] * (OPENING * PARTITIONS)
    while len(plans) < COUNT:
        share, keys = random.choice([0, 0.05, 0.5]), random.choice([3, 30, 10_000])
        for _ in range(random.randrange(5, 60)):
            key = None if random.random() < 0.1 else b"%d" % random.randrange(keys)
            steps = random.choices([*UNUSUAL, "succeeds"], k=ATTEMPTS) if random.random() < share else ["succeeds"]
            plans.append((key, steps))
    return plans[:COUNT]


class Observer:
    """The handler. The record with the value `n` is at offset `n // PARTITIONS` of partition `n % PARTITIONS`."""

    def __init__(self, consumer, plans, name, mode, ordering):
        self.plans, self.name, self.ordering = plans, name, ordering
        # Only the broker rejects a record without a key, so the send returns and its delivery fails.
        self.bad_record = ("compacted", b"") if mode == "tracked" else (name, TOO_LARGE)
        self.assignments = consumer._session.assignments
        self.calls = defaultdict(list)
        self.skipped = set()
        self.first_attempts = Counter()

    def committable(self):
        assigned = self.assignments.by_key.values()
        return {each.tp.partition: each.tracker.committable or 0 for each in assigned if each.tracker is not None}

    async def handle(self, record, producer=None):
        n, attempt = int(record.value), flyq.current_attempt().number
        key = None if self.ordering == "partition" else record.key or n
        self.calls[record.partition, key].append((n, attempt))
        self.first_attempts[asyncio.current_task()] += attempt == 1
        step = self.plans[n][1][attempt - 1]
        for _ in range({"suspends": 1, "suspends_long": 20, "raises_later": 2}.get(step, 0)):
            await asyncio.sleep(0)
        if self.committable()[record.partition] > record.offset:
            self.skipped.add(n)
        for copy, is_valid in enumerate(SENDS.get(step, [True]) if producer else []):
            producer.send_nowait(*((self.name, b"%d %d %d" % (n, attempt, copy)) if is_valid else self.bad_record))
        if step in ("raises", "raises_later"):
            raise KeyError(n)
        if step in ("fails", "delays"):
            raise flyq.Fail("no") if step == "fails" else flyq.RetryAfter(0)


async def observe(broker, client, name, plans, mode, options):
    """Return the most records that shared a task, the calls of each key, the output and the dead letters."""
    topic = {"num_partitions": 1, "configs": {"max.message.bytes": 10_000}}
    await client.admin.create_topics({name: topic, f"{name}.dead": topic})
    await client._cluster.topic(name)  # a lookup would suspend the first handlers
    async with (
        client.producer(transactional_id=name if mode == "exactly_once" else None) as producer,
        client.consumer("in", group_id=name, auto_offset_reset="earliest") as consumer,
    ):
        observer = Observer(consumer, plans, name, mode, options["ordering"])
        producers = {} if mode == "no_producer" else {"producer": producer}
        producers |= {"exactly_once": producer} if mode == "exactly_once" else {}
        retries = {"retry": flyq.Retry(ATTEMPTS, "1ms"), "dead_letter_topic": f"{name}.dead"}
        run = asyncio.create_task(consumer.run(observer.handle, **producers, **retries, **options))
        await until(lambda: run.done() or sum(observer.committable().values()) == COUNT)
        if mode == "tracked":
            await producer.flush()  # a failed attempt does not wait for its sends
    await run
    assert not observer.skipped
    output = [record.value for record in await asyncio.to_thread(broker.read_records, name)]
    # Only an exactly-once run writes the output of a partition in the order of its records.
    output.sort(key=(lambda value: int(value.split()[0]) % PARTITIONS) if mode == "exactly_once" else None)
    letters = await asyncio.to_thread(broker.read_records, f"{name}.dead")
    letters = sorted((each.value, dict(each.headers)["flyq-attempts"]) for each in letters)
    offsets = [each.offset for each in (await client.admin.group_offsets(name)).values()]
    assert letters and bool(output) == bool(producers) and offsets == [COUNT // PARTITIONS] * PARTITIONS
    calls = observer.calls
    if mode == "tracked":  # how far a key has got when a send fails depends on timing
        calls = {key: last_occurrences(each) for key, each in calls.items()}
        output = sorted(set(output))
    return max(observer.first_attempts.values()), calls, output, letters


def last_occurrences(items):
    return list(dict.fromkeys(reversed(items)))[::-1]


@pytest.mark.parametrize(("ordering", "concurrency"), [("key", 64), ("key", 2), ("partition", 4)])
@pytest.mark.parametrize("mode", ["no_producer", "tracked", "exactly_once"])
async def test_both_runners_give_the_same_results(flyq_broker, monkeypatch, mode, ordering, concurrency):
    plans = make_plans(Random(f"{SEED} {mode} {concurrency}"))
    options = {"ordering": ordering, "concurrency": concurrency}
    wait_for_slow_responses(monkeypatch)
    monkeypatch.setattr("flyq.client.group.run.passes.PASS_SECONDS", HANG_SECONDS)
    # Otherwise two unusual records in a row would give each remaining record a task, as the plain runner does.
    always = property(lambda _: True, lambda *_: None)
    monkeypatch.setattr(PassRunner, "_previous_pass_was_useful", always, raising=False)
    async with flyq.connect(flyq_broker.bootstrap_servers) as client:
        compacted = {"configs": {"cleanup.policy": "compact"}}
        await client.admin.create_topics({"in": {"num_partitions": PARTITIONS}, "compacted": compacted})
        records = [(key, b"%d" % n) for n, (key, _) in enumerate(plans)]
        for partition in range(PARTITIONS):
            await client.producer().send_many("in", records[partition::PARTITIONS], partition=partition)
        shared, *with_passes = await observe(flyq_broker, client, "passes", plans, mode, options)
        assert shared >= OPENING
        plain_runner.install(monkeypatch.setattr)
        assert await observe(flyq_broker, client, "plain", plans, mode, options) == (1, *with_passes)
