"""Handlers that behave as their record's value says. `python -m MODULE API SOURCE MODE NAME LIMIT_MS` runs a library.

Each call appends `KIND ATTEMPT PID` to the file `calls`. A call that succeeds sends its kind to `NAME.out`.
"""

import asyncio
import contextlib
import ctypes
import dataclasses
import gzip
import importlib
import mmap
import multiprocessing
import os
import re
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from datetime import UTC, datetime
from pathlib import Path

import flyq
from flyq.host.concurrency.daemon_executor import DaemonExecutor

ATTEMPTS = 2
OUTAGE_TIMEOUT_MS = 50
"""Shorter than the least delay, so that a last attempt is repeated exactly once."""
REFUSED = bytes(6_000)
"""Only the validator of the output topic refuses it."""
TOO_LARGE = bytes(20_000)
leaked = []


def is_first():
    return flyq.current_attempt().number == 1


def note(kind):
    with open("calls", "a") as file:
        file.write(f"{kind} {flyq.current_attempt().number} {os.getpid()}\n")


def decode(data):
    kind = data.rstrip(b"\0").decode()
    note(kind)
    if kind == "malformed":
        gzip.decompress(data)  # an `OSError`, but no outage
    if kind == "decoder_hangs":
        threading.Event().wait()
    if kind == "decoder_outage" and Path("calls").read_text().count(kind) == 1:
        raise RuntimeError("the schema service is down") from ConnectionRefusedError()
    if kind == "long_outage" and Path("calls").read_text().count(kind) <= ATTEMPTS:
        raise flyq.RetryAfter(0)
    if kind == "endless_outage":
        raise flyq.RetryAfter(0 if is_first() else 3600)
    return kind


class UnprintableError(Exception):
    def __str__(self):
        sys.exit(0)

    __repr__ = __str__


class ResponseError(Exception):
    """Like the errors of some API clients, which look up any attribute in a response."""

    def __init__(self, status, body):
        super().__init__(status)

    def __getattr__(self, name):
        raise KeyError(name)

    def __len__(self):
        return 0


@dataclasses.dataclass(frozen=True)
class FrozenError(Exception):
    code: int = 1


class DatabaseDownError(Exception):
    pass


def recurse():
    recurse()


RAISED = {
    "raises": lambda: KeyError("currency"),
    "endless_database_outage": DatabaseDownError,
    "unprintable": UnprintableError,
    "odd_attributes": lambda: ResponseError(500, {}),
    "frozen": FrozenError,
    "huge_message": lambda: ValueError("\ud800" * 1_000_000),
    "stop_iteration": StopIteration,
    "cancelled": asyncio.CancelledError,
    "exits": lambda: SystemExit(0),
    "interrupt": KeyboardInterrupt,
    "generator_exit": GeneratorExit,
    "recursion": recurse,
    "fail": lambda: flyq.Fail("no such customer"),
    "fail_in_group": lambda: ExceptionGroup("tasks", [flyq.Fail()]),
    "retry_after": lambda: flyq.RetryAfter(0.01),
    "retry_soon": lambda: flyq.RetryAfter(3),
    "retry_tomorrow": lambda: flyq.RetryAfter(86_400),
}


def start_descendants():
    """Note the PIDs of a subprocess and, on Linux, of an orphan in a new session and a grandchild in a new group."""
    leaked.append(plain := subprocess.Popen(["sleep", "600"]))
    pids = [plain.pid]
    if sys.platform == "linux":
        for script, options in (("", {"start_new_session": True}), ("wait", {"process_group": 0})):
            command = f"sleep 600 & echo $!; {script}"
            leaked.append(shell := subprocess.Popen(["sh", "-c", command], stdout=subprocess.PIPE, **options))
            pids.append(int(shell.stdout.readline()))
    Path("subprocess").write_text(" ".join(map(str, pids)))


def send_outside_transaction():
    with (
        flyq.sync.connect(os.environ["FLYQ_BOOTSTRAP_SERVERS"]) as client,
        client.producer(transactional_id=f"own-{os.getpid()}") as producer,
        contextlib.suppress(flyq.errors.UsageError),
    ):
        producer.send("unused", b"v")


def misbehave(kind):
    if kind in RAISED:
        raise RAISED[kind]()
    match kind:
        case "succeeds_last" if not flyq.current_attempt().is_last:
            raise flyq.RetryAfter(0.01)
        case "database_outage" if Path("calls").read_text().split().count(kind) == 1:
            raise KeyError("wrapped") from DatabaseDownError()
        case "pool":
            with multiprocessing.get_context("fork").Pool(1) as pool:
                assert pool.map(abs, [-1]) == [1]
        case "terminates_subprocess":
            with subprocess.Popen(["sleep", "600"]) as child:
                child.terminate()
            assert child.returncode == -signal.SIGTERM
        case "fork_exits":
            if not (pid := os.fork()):
                sys.exit(3)
            assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 3
        case "fork_returns":
            if not (pid := os.fork()):
                return False
            assert os.waitpid(pid, 0)[1] == 0
        case "ignores_refusal":
            with ThreadPoolExecutor(1) as pool:
                pool.submit(copy_context().run, send_outside_transaction).result()
        case "ends_process":
            os._exit(0)
        case "killed":
            os.kill(os.getpid(), signal.SIGKILL)
        case "dies_beside_fork":
            if not os.fork():
                time.sleep(600)
            os._exit(1)
        case "dies_slowly":  # like a killed process that has closed its files, but cannot be reaped yet
            signal.signal(signal.SIGUSR1, lambda *_: (os.closerange(3, 256), signal.raise_signal(signal.SIGSTOP)))
        case "leaves_fork":
            if not os.fork():
                time.sleep(600)
        case "holds_gil":
            ctypes.PyDLL(None).sleep(600)
        case "spins":
            re.match("(a+)+$", "a" * 100 + "b")
        case "hangs_in_subprocess":
            start_descendants()
            time.sleep(600)
        case "crashes_beside_subprocess" if is_first():
            start_descendants()
            os._exit(0)
        case "crashes_beside_subprocess":
            assert not any(Path("/proc", pid).exists() for pid in Path("subprocess").read_text().split())
        case "starts_subprocess":
            start_descendants()
        case "maps_file":
            with open("mapped", "w+b") as file:
                file.truncate(200 << 20)
                leaked.append(data := mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))
            assert not any(data[:: mmap.PAGESIZE])
        case "leaks":
            leaked.append(b"x" * (60 << 20))
        case "grows":
            leaked.append(b"x" * (200 << 20))
            time.sleep(600)
        case "waits":
            while not Path("go").exists():
                time.sleep(0.01)
    return True


def plain(record, producer):
    kind, out = record.value, f"{record.topic}.out"
    match kind:
        case "hangs":
            threading.Event().wait()
        case "failed_send" | "failed_send_nowait":
            producer.send_many(out, [])  # so that the topic's limit is known
            getattr(producer, kind.removeprefix("failed_"))(out, TOO_LARGE)
        case "failed_send_many":
            producer.send_many(out, (value for value in [TOO_LARGE]))
        case "refused_send":
            producer.send(out, REFUSED)
        case "refused_send_in_pool" | "failed_send_in_pool":
            with ThreadPoolExecutor(1) as pool:  # nothing looks at the future
                pool.submit(producer.send, out, REFUSED if kind == "refused_send_in_pool" else TOO_LARGE)
        case "checks_send_many":
            assert producer.send_many(out, [kind.encode(), REFUSED]).first_error
        case "mistyped_topic":
            producer.send("mistyped", b"v")
        case "mistyped_topic_nowait":
            producer.send_nowait("mistyped", b"v")
        case "chooses_topic":
            try:
                producer.send_and_wait("mistyped", b"v")
            except flyq.errors.UnknownTopic as error:
                raise flyq.Fail("no such topic") from error
        case "uses_results":
            delivery = producer.send(out, kind.encode(), headers={"tenant": "a"}, timestamp=datetime.now(UTC))
            assert delivery.result().topic == out and delivery.done
        case "catches_error":
            with contextlib.suppress(flyq.errors.RecordTooLarge):
                producer.send_and_wait(out, TOO_LARGE)
            assert producer.send_many(out, [kind.encode()])[0].topic == out
        case _ if misbehave(kind):
            producer.send(out, kind.encode())


async def coroutine(record, producer):
    kind, out = record.value, f"{record.topic}.out"
    match kind:
        case "hangs":
            await asyncio.Event().wait()
        case "swallows_cancellation":
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.Event().wait()
        case "ignores_cancellation":
            while True:
                with contextlib.suppress(asyncio.CancelledError):
                    await asyncio.Event().wait()
        case "hangs_in_thread":
            await asyncio.to_thread(threading.Event().wait)
        case "uses_thread":
            await producer.send(out, await asyncio.to_thread(kind.encode))
        case "task_exits":
            await asyncio.create_task(coroutine(flyq.ConsumerRecord("", 0, 0, 0, None, "exits"), producer))
        case "failed_send":
            await producer.send_many(out, [])  # so that the topic's limit is known
            await producer.send(out, TOO_LARGE)
        case "failed_send_nowait":
            await producer.send_many(out, [])
            producer.send_nowait(out, TOO_LARGE)
        case "failed_send_many":
            await producer.send_many(out, [TOO_LARGE])
        case "refused_send":
            await producer.send(out, REFUSED)
        case "checks_send_many":
            assert (await producer.send_many(out, [kind.encode(), REFUSED])).first_error
        case "mistyped_topic":
            await producer.send("mistyped", b"v")
        case "mistyped_topic_nowait":
            producer.send_nowait("mistyped", b"v")
        case "chooses_topic":
            try:
                await producer.send_and_wait("mistyped", b"v")
            except flyq.errors.UnknownTopic as error:
                raise flyq.Fail("no such topic") from error
        case "forgets_await":
            producer.send(out, kind.encode())
        case "send_in_task":
            leaked.append(asyncio.create_task(producer.send(out, kind.encode())))
        case "failed_send_in_task":
            leaked.append(asyncio.create_task(producer.send_and_wait(out, TOO_LARGE)))
        case "uses_results":
            assert (await (await producer.send(out, kind.encode()))).topic == out
        case "catches_error":
            with contextlib.suppress(flyq.errors.RecordTooLarge):
                await producer.send_and_wait(out, TOO_LARGE)
            assert (await producer.send_many(out, [kind.encode()]))[0].topic == out
        case _ if misbehave(kind):
            await producer.send(out, kind.encode())


def plain_batch(records, producer):
    for record in records:
        plain(record, producer)


async def coroutine_batch(records, producer):
    for record in records:
        await coroutine(record, producer)


if os.environ.get("FLYQ_TEST_PLAIN_RUNNER"):  # on import, because `flyq worker` does not call `main`
    importlib.import_module("tests.support.clients.plain_runner").install()


def prepare(client, source, name, limit_ms):
    common = {"group_id": name, "value_deserializer": decode}
    if source == "queue":
        reader = client.worker(name, job_timeout_ms=limit_ms, **common)
    else:
        reader = client.consumer(name, max_poll_interval_ms=limit_ms, auto_offset_reset="earliest", **common)
    producer = client.producer(transactional_id=name if source == "exactly_once" else None)
    retry = flyq.Retry(ATTEMPTS, "10ms", max_outage=f"{OUTAGE_TIMEOUT_MS}ms", outage_on=(DatabaseDownError,))
    options = {"retry": retry, "dead_letter_topic": f"{name}.dlq", "producer": producer}
    return reader, options | ({"exactly_once": producer} if source == "exactly_once" else {})


def main(api, source, mode, name, limit_ms, batch_size=None):
    async def run():
        async with flyq.connect(address) as client:
            reader, options = prepare(client, source, name, int(limit_ms))
            handler, executor = (blocking, DaemonExecutor(8)) if mode == "thread" else (asynchronous, None)
            async with reader:
                await reader.run(handler, executor=executor, **options, **batching)

    address = os.environ["FLYQ_BOOTSTRAP_SERVERS"]
    batching = {"batch_size": int(batch_size)} if batch_size else {}
    blocking, asynchronous = (plain_batch, coroutine_batch) if batch_size else (plain, coroutine)
    if api == "asyncio":
        asyncio.run(run())
        return
    with flyq.sync.connect(address) as client:
        reader, options = prepare(client, source, name, int(limit_ms))
        with reader:
            reader.run(blocking, **options, **batching)


if __name__ == "__main__":
    main(*sys.argv[1:])
