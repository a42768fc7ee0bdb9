"""A program that copies a topic in one of many ways. `sys.argv[1]` is the JSON of its `Choices` and its topics.

It prints one line for each event: `called N`, `returned N`, `accepted N` once `send` has returned, `saw N` when the
program has got an error for that record, and `raised` for a `DeliveryFailed` or `HandlerFailed`.
"""

import asyncio
import contextlib
import itertools
import json
import multiprocessing
import os
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import flyq
import flyq.client.api
import flyq.client.output_gate
import flyq.client.settings
from flyq.errors import DeliveryFailed, FlyqError, HandlerFailed

COUNT, BAD = 12, 5
TIMEOUT_MS = 400
LOSSES = (DeliveryFailed, HandlerFailed)


class Choices(NamedTuple):
    client: str
    clients: int
    reader: str
    uses_argument: bool
    place: str
    failure: str
    ending: str
    process: str


ALL_CHOICES = [
    choices
    for choices in itertools.starmap(
        Choices,
        itertools.product(
            ["asyncio", "sync"],
            [1, 2],
            ["loop", "group", "list", "queue"],
            [False, True],
            ["handler", "task", "gather", "pool", "request"],
            ["none", "early", "validator", "outage", "timeout"],
            ["close", "open", "signal", "interrupt"],
            ["main", "fork", "forkserver", "spawn"],
        ),
    )
    if (choices.client == "asyncio" or choices.place not in ("task", "gather"))
    and (choices.client == "sync" or choices.place != "pool")
    and (choices.uses_argument or choices.failure != "outage")  # only a run's own output outlasts the default timeout
    and not (choices.uses_argument and (choices.reader == "loop" or choices.place == "request"))
]


def note(*words):
    os.write(1, " ".join(map(str, words)).encode() + b"\n")


class Application:
    def __init__(self, address, name, choices):
        self.address, self.name, self.choices = address, name, choices
        self.producer_options = {"delivery_timeout_ms": TIMEOUT_MS} if choices.failure == "timeout" else {}
        self.pool = ThreadPoolExecutor(2)

    def output(self, number):
        """Return the topic and value of a record's output, and the options of its send."""
        is_bad = number == BAD and self.choices.failure != "none"
        if is_bad and self.choices.failure in ("outage", "timeout"):
            return f"{self.name}.stalled", b"", {"key": b"%d" % number}
        value = bytes(200 if is_bad and self.choices.failure == "validator" else 0)
        return (
            f"{self.name}.out",
            value,
            {"key": None if is_bad and self.choices.failure == "early" else b"%d" % number},
        )

    def reader(self, client):
        if self.choices.reader == "queue":
            return client.worker(self.name, group_id=self.name)
        return client.consumer(self.name, group_id=self.name, auto_commit_interval_ms=20)

    def run_options(self, producer):
        options = {"dead_letter_topic": f"{self.name}.dead", "retry": flyq.Retry(2, "1ms")}
        options |= {"batch_size": 4} if self.choices.reader == "list" else {}
        return options | ({"producer": producer} if self.choices.uses_argument else {})

    def numbers(self, item):
        return [record.offset for record in (item if isinstance(item, list) else [item])]

    def is_done(self, offsets):
        return sum(each.offset for each in offsets.values()) == COUNT

    def end(self):
        """Send one more record that a validator refuses, unless nothing fails, and leave without reading it."""
        number = COUNT
        value = bytes(0 if self.choices.failure == "none" else 200)
        return number, (f"{self.name}.out", value), {"key": b"%d" % number}

    def interrupt(self):
        if self.choices.ending in ("signal", "interrupt"):
            signal.raise_signal(signal.SIGTERM if self.choices.ending == "signal" else signal.SIGINT)

    def end_outage(self):
        """The default delivery timeout passes several times first."""
        threading.Event().wait(4 * TIMEOUT_MS / 1000)
        with flyq.sync.connect(self.address) as client:
            client.admin.alter_configs(f"{self.name}.stalled", {"min.insync.replicas": 1})


class SyncApplication(Application):
    def send(self, producer, number):
        topic, value, options = self.output(number)
        delivery = producer.send(topic, value, **options)
        note("accepted", number)
        return delivery

    def request(self, producer, number):
        try:
            self.send(producer, number).result()
        except FlyqError:
            note("saw", number)

    def handle(self, item, producer=None):
        producer = producer or self.producer
        for number in self.numbers(item):
            note("called", number)
            if self.choices.place == "request":
                self.requests.append(self.pool.submit(self.request, producer, number))
            elif self.choices.place == "pool":
                self.pool.submit(self.send, producer, number).result()
            else:
                self.send(producer, number)
        for number in self.numbers(item):
            note("returned", number)

    def read(self, client, reader):
        if self.choices.reader == "loop":
            for record in reader:
                self.handle(record)
                if record.offset == COUNT - 1:
                    return
        with ThreadPoolExecutor(1) as thread:
            run = thread.submit(reader.run, self.handle, **self.run_options(self.producer))
            while not run.done():
                with contextlib.suppress(flyq.errors.UnknownGroup):
                    if self.is_done(client.admin.group_offsets(self.name)):
                        reader.close()
                threading.Event().wait(0.05)
            run.result()

    def main(self):
        self.requests = []
        with contextlib.ExitStack() as stack:
            enter = (lambda each: each) if self.choices.ending == "open" else stack.enter_context
            clients = [enter(flyq.sync.connect(self.address)) for _ in range(self.choices.clients)]
            self.producer = clients[-1].producer(**self.producer_options)
            with noting_errors(), self.reader(clients[0]) as reader:
                self.read(clients[0], reader)
            for request in self.requests:
                request.result()
            number, arguments, options = self.end()
            self.producer.send(*arguments, **options)
            note("accepted", number)
            self.interrupt()


class AsyncApplication(Application):
    async def send(self, producer, number):
        topic, value, options = self.output(number)
        delivery = await producer.send(topic, value, **options)
        note("accepted", number)
        return delivery

    async def request(self, producer, number):
        try:
            delivery = await self.send(producer, number)
            await asyncio.sleep(0.1)
            await delivery
        except FlyqError:
            note("saw", number)

    async def handle(self, item, producer=None):
        producer = producer or self.producer
        for number in self.numbers(item):
            note("called", number)
            if self.choices.place == "request":
                self.tasks.append(asyncio.create_task(self.request(producer, number)))
            elif self.choices.place == "gather":
                await asyncio.gather(self.send(producer, number), asyncio.sleep(0.001))
            elif self.choices.place == "task":  # nothing awaits it
                topic, value, options = self.output(number)
                self.tasks.append(asyncio.create_task(producer.send(topic, value, **options)))
                note("accepted", number)
            else:
                await self.send(producer, number)
        for number in self.numbers(item):
            note("returned", number)

    async def read(self, client, reader):
        if self.choices.reader == "loop":
            async for record in reader:
                await self.handle(record)
                if record.offset == COUNT - 1:
                    return
        run = asyncio.create_task(reader.run(self.handle, **self.run_options(self.producer)))
        while not (await asyncio.wait([run], timeout=0.05))[0]:
            with contextlib.suppress(flyq.errors.UnknownGroup):
                if self.is_done(await client.admin.group_offsets(self.name)):
                    await reader.aclose()
        await run

    async def serve(self):
        self.tasks = []
        async with contextlib.AsyncExitStack() as stack:
            clients = [flyq.connect(self.address) for _ in range(self.choices.clients)]
            for client in clients:
                await (client.start() if self.choices.ending == "open" else stack.enter_async_context(client))
            self.producer = clients[-1].producer(**self.producer_options)
            with noting_errors():
                async with self.reader(clients[0]) as reader:
                    await self.read(clients[0], reader)
            await asyncio.gather(*self.tasks, return_exceptions=True)
            number, arguments, options = self.end()
            self.producer.send_nowait(*arguments, **options)
            note("accepted", number)
            self.interrupt()
            if self.choices.ending == "interrupt":
                await asyncio.Event().wait()  # `asyncio.run` cancels this task

    def main(self):
        asyncio.run(self.serve())


@contextlib.contextmanager
def noting_errors():
    try:
        yield
    except LOSSES:
        note("raised")
    except flyq.errors.KeyRequired:  # a loop's own send
        note("saw", BAD)


def run(address, name, choices):
    choices = Choices(*choices)
    if choices.place != "request":  # nothing reads these failures, so a longer wait would only slow the test
        flyq.client.output_gate._READ_SECONDS = 0.3
    if choices.failure == "outage":
        flyq.client.api.DEFAULT_DELIVERY_TIMEOUT_MS = flyq.client.settings.DEFAULT_DELIVERY_TIMEOUT_MS = TIMEOUT_MS
    application = (SyncApplication if choices.client == "sync" else AsyncApplication)(address, name, choices)
    if choices.failure == "outage":
        threading.Thread(target=application.end_outage).start()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    try:
        application.main()
    except KeyboardInterrupt:
        pass
    except DeliveryFailed:
        note("raised at the end")


def main():
    arguments = json.loads(sys.argv[1])
    if (method := Choices(*arguments[2]).process) == "main":
        return run(*arguments)
    child = multiprocessing.get_context(method).Process(target=run, args=arguments)
    child.start()
    child.join()
    sys.exit(child.exitcode)


if __name__ == "__main__":
    main()
