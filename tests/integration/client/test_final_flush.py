"""A producer that ends normally delivers while brokers respond, and reports the records that failed."""

import asyncio
import contextlib
import logging
import signal
import sys

import anyio
import click
import pytest

import flyq
from flyq.errors import ClientClosed, DeliveryFailed, InvalidRecord, NotAuthorized, UnknownTopic
from flyq.protocol import apis
from tests.support.clients.fake_broker import HANG, FakeBroker
from tests.support.commands import environment
from tests.support.timeouts import HANG_SECONDS, LONG_MS
from tests.support.waiting import until

CLIENTS = pytest.mark.parametrize("api", [flyq, flyq.sync], ids=["asyncio", "sync"])
ENDS = pytest.mark.parametrize("end", ["producer block", "client block", "producer close", "client close"])


@pytest.fixture
async def fake():
    async with FakeBroker() as fake:
        fake.add_topic("t", 1)
        yield fake


@pytest.fixture
def set_default(monkeypatch):
    def set_default(name, milliseconds):
        for module in ("api", "settings"):
            monkeypatch.setattr(f"flyq.client.{module}.DEFAULT_{name}_TIMEOUT_MS", milliseconds)

    return set_default


def delay_writes(fake, seconds):
    async def handle(api, message, payload):
        if api is apis.PRODUCE:
            await asyncio.sleep(seconds)
        return await plain(api, message, payload)

    plain, fake.handle = fake.handle, handle


async def call(owner, method, *arguments, **options):
    """Call a method of either client by its blocking name."""
    if type(owner).__module__.startswith("flyq.sync"):
        return await asyncio.to_thread(getattr(owner, method), *arguments, **options)
    method = {"close": "aclose", "__exit__": "__aexit__"}.get(method, method)
    result = getattr(owner, method)(*arguments, **options)
    return result if method == "send_nowait" else await result


@contextlib.asynccontextmanager
async def opened(api, address, client_options=(), **options):
    client = api.connect(address, **{"request_timeout_ms": LONG_MS, **dict(client_options)})
    producer = client.producer(**options) if api is flyq.sync else None
    await call(client, "start")
    try:
        yield client, producer or client.producer(**options)
    finally:
        await call(client, "close")


async def finish(client, producer, end, error=None):
    owner = client if end.startswith("client") else producer
    await (call(owner, "close") if end.endswith("close") else call(owner, "__exit__", type(error), error, None))


def stored(fake):
    return len(fake.topics["t"].logs[0].records())


# -- how long closing waits -------------------------------------------------------------------------------


@pytest.mark.slow
async def test_every_normal_end_outlasts_the_default_timeout(fake, set_default, monkeypatch):
    async def program(api, end, error=None):
        async with opened(api, fake.address) as (client, producer):
            delivery = await call(producer, "send", "t", b"v")
            await finish(client, producer, end, error)
            return delivery.done and delivery.exception() is None

    set_default("CLOSE", 1500)
    monkeypatch.setattr("flyq.sync.writer._CLOSE_GRACE_SECONDS", 0.5)
    delay_writes(fake, 3)
    ends = [*zip(ENDS.args[1]), ("producer block", SystemExit(0)), ("client block", GeneratorExit())]
    ends.append(("producer block", click.exceptions.Exit(0)))
    assert await asyncio.gather(*(program(api, *end) for api in (flyq, flyq.sync) for end in ends)) == [True] * 14


@pytest.mark.slow
async def test_a_connection_that_a_large_request_occupies_is_not_a_silent_cluster(fake, set_default):
    set_default("CLOSE", 2000)
    async with opened(flyq, fake.address) as (_, producer):
        await producer.send_and_wait("t", b"first")
        [occupied] = fake.connections
        occupied.transport.pause_reading()
        asyncio.get_running_loop().call_later(3, occupied.transport.resume_reading)
        await producer.send("t", b"second")
        await producer.aclose()
        assert stored(fake) == 2


@CLIENTS
@ENDS
async def test_a_silent_cluster_ends_best_effort_with_one_logged_error(fake, set_default, caplog, api, end):
    set_default("CLOSE", 100)
    async with opened(api, fake.address, raise_errors=False, delivery_timeout_ms=LONG_MS) as (client, producer):
        await call(producer, "send_and_wait", "t", b"first")
        fake.pause()
        deliveries = [await call(producer, "send", "t", b"v") for _ in range(3)]
        await finish(client, producer, end)
        assert all(isinstance(delivery.exception(), ClientClosed) for delivery in deliveries)
    [logged] = [record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR]
    assert "the delivery of 3 records failed; first cause: ClientClosed" in logged


@CLIENTS
@pytest.mark.parametrize("end", ["producer block", "client block"])
@pytest.mark.parametrize("error", [ValueError(), KeyboardInterrupt(), asyncio.CancelledError(), SystemExit(1)])
async def test_an_interruption_keeps_the_fixed_timeout_and_its_own_error(fake, set_default, api, end, error):
    set_default("CLOSE", 20)
    fake.always[apis.PRODUCE.name] = HANG
    async with opened(api, fake.address, delivery_timeout_ms=LONG_MS) as (client, producer):
        delivery = await call(producer, "send", "t", b"v")
        await finish(client, producer, end, error)
        assert isinstance(delivery.exception(), ClientClosed)


@CLIENTS
@pytest.mark.parametrize("given_to", ["connect", "close"])
async def test_a_timeout_of_the_caller_is_fixed_even_if_it_equals_the_default(fake, set_default, api, given_to):
    set_default("CLOSE", 20)
    fake.always[apis.PRODUCE.name] = HANG
    options = {"close_timeout_ms": 20 if given_to == "connect" else None}
    async with opened(api, fake.address, options, delivery_timeout_ms=LONG_MS) as (_, producer):
        await call(producer, "send", "t", b"v")
        with pytest.raises(DeliveryFailed, match="1 record failed; first cause: ClientClosed"):
            await call(producer, "close", 20 if given_to == "close" else None)


@pytest.mark.parametrize("when", ["before", "during"])
async def test_a_cancellation_limits_a_call_of_aclose(fake, set_default, when):
    async def work():
        try:
            await asyncio.sleep(HANG_SECONDS if when == "before" else 0)
        finally:
            await producer.aclose()

    set_default("CLOSE", 20)
    fake.always[apis.PRODUCE.name] = HANG
    async with opened(flyq, fake.address, delivery_timeout_ms=LONG_MS) as (_, producer):
        delivery, task = await producer.send("t", b"v"), asyncio.create_task(work())
        await fake.until(lambda: fake.seen(apis.PRODUCE))
        task.cancel()
        await asyncio.wait([task])
        assert task.cancelled()
        with pytest.raises(ClientClosed):
            await delivery


async def test_a_flush_that_timed_out_limits_the_closing_that_it_causes(fake, set_default):
    set_default("CLOSE", 20)
    fake.always[apis.PRODUCE.name] = HANG
    with pytest.raises(flyq.errors.DeliveryTimeout):
        async with opened(flyq, fake.address, delivery_timeout_ms=5000) as (_, producer):
            delivery = await producer.send("t", b"v")
            await producer.flush(1)
    assert isinstance(delivery.exception(), ClientClosed)


PROGRAM = """
import atexit, signal, sys
import flyq.sync
from flyq.client import api, settings

api.DEFAULT_CLOSE_TIMEOUT_MS = settings.DEFAULT_CLOSE_TIMEOUT_MS = int(sys.argv[2])
signal.signal(signal.SIGINT, signal.default_int_handler)
exit_calls = []
atexit.register(lambda: [each() for each in exit_calls])
producer = flyq.sync.connect(sys.argv[1]).producer(raise_errors=sys.argv[3] == "True", linger_ms=100_000)
producer.send("t", b"v")
"""


@contextlib.asynccontextmanager
async def program(ending, *arguments):
    command = [sys.executable, "-c", PROGRAM + ending, *map(str, arguments)]
    process = await asyncio.create_subprocess_exec(*command, env=environment(), stderr=asyncio.subprocess.PIPE)
    try:
        yield process
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()


@pytest.mark.slow
async def test_the_normal_end_of_the_interpreter_outlasts_every_fixed_limit(fake):
    delay_writes(fake, 5)
    ending = "exit_calls += [lambda: producer.send('t', b'last'), producer.close]"
    async with program(ending, fake.address, 1500, False) as process:
        [warning] = (await process.communicate())[1].splitlines()
    assert (process.returncode, stored(fake)) == (0, 2)
    assert warning.startswith(b"closing is waiting for undelivered records; the leader of t-0 has not responded")
    assert warning.endswith(b"set the client's close_timeout_ms")


@pytest.mark.slow
@pytest.mark.parametrize(
    "ending",
    [
        "raise ValueError",
        "signal.signal(15, lambda *_: sys.exit(0))\nwith producer: signal.raise_signal(15)",
        "signal.signal(15, lambda *_: producer.close())\nsignal.raise_signal(15)",
        "",
    ],
    ids=["exception", "exit in a signal handler", "close in a signal handler", "Ctrl-C during the exit"],
)
async def test_an_interrupted_program_ends_and_counts_its_failed_records(fake, ending):
    fake.always[apis.PRODUCE.name] = HANG
    async with program(ending, fake.address, 100, True) as process:
        if not ending:
            await fake.until(lambda: fake.seen(apis.PRODUCE), HANG_SECONDS)
            process.send_signal(signal.SIGINT)
        _, errors = await process.communicate()
    assert b"the delivery of 1 record failed; first cause: ClientClosed" in errors


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cause", "brokers", "waits"),
    [("deadline", "slow", True), ("deadline", "silent", False), ("cancel", "silent", True)],
)
async def test_after_an_anyio_deadline_closing_waits_only_while_brokers_respond(fake, cause, brokers, waits):
    async with opened(flyq, fake.address, {"close_timeout_ms": LONG_MS}) as (client, producer):
        await producer.send_and_wait("t", b"first")
        delay_writes(fake, 2.5) if brokers == "slow" else fake.pause()
        if waits:
            asyncio.get_running_loop().call_later(2.5, fake.resume)
        delivery = await producer.send("t", b"second")
        with anyio.move_on_after(0 if cause == "deadline" else None) as scope:
            async with contextlib.aclosing(client), producer:
                if cause == "cancel":
                    scope.cancel()
                await asyncio.Event().wait()
        assert delivery.done is waits
        fake.resume()
        assert (await delivery).offset == 1


# -- the delivery timeout ---------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("timeout_ms", [None, 1500])
async def test_only_a_timeout_of_the_caller_includes_the_time_in_the_queue(fake, set_default, timeout_ms):
    set_default("DELIVERY", 1500)
    delay_writes(fake, 0.05)
    async with opened(flyq, fake.address, max_request_bytes=1024, delivery_timeout_ms=timeout_ms) as (_, producer):
        results = await producer.send_many("t", [bytes(800)] * 50)
        assert (results.first_error is None) == (stored(fake) == 50) == (timeout_ms is None)


@pytest.mark.slow
async def test_a_batch_that_never_arrives_in_time_fails_with_advice(fake, set_default):
    set_default("DELIVERY", 4000)
    fake.always[apis.PRODUCE.name] = HANG
    async with opened(flyq, fake.address, {"request_timeout_ms": 500}) as (_, producer):
        with pytest.raises(flyq.errors.DeliveryTimeout, match="lower the producer's batch_size"):
            await producer.send_and_wait("t", bytes(500_000))


async def test_the_backlog_of_one_partition_does_not_delay_older_records_of_another(fake):
    fake.add_topic("two", 2)
    async with opened(flyq, fake.address, max_request_bytes=1024, max_in_flight=1) as (_, producer):
        await producer.send_and_wait("two", b"v", partition=0)
        fake.pause()
        for partition in (0, 0, 1, 0, 0):
            await producer.send("two", bytes(800), partition=partition)
            now = asyncio.get_running_loop().time()
            await until(lambda now=now: asyncio.get_running_loop().time() > now)
        fake.resume()
    assert [request.partitions[0].partition for request in fake.seen(apis.PRODUCE)[1:]] == [0, 0, 1, 0, 0]


# -- failures ---------------------------------------------------------------------------------------------


@CLIENTS
@pytest.mark.parametrize("end", [*ENDS.args[1], "flush"])
async def test_failures_are_raised_once_with_their_number_and_first_cause(fake, api, end):
    fake.script(apis.PRODUCE, NotAuthorized("no writes"))
    async with opened(api, fake.address) as (client, producer):
        await call(producer, "send_many", "t", [b"refused"] * 2)
        assert isinstance((await call(producer, "send_many", "t", [b"stored", 7])).first_error, InvalidRecord)
        await call(producer, "send_nowait", "missing", b"v")
        with pytest.raises(DeliveryFailed, match="3 records failed; first cause: NotAuthorized: no writes") as raised:
            await (call(producer, "flush") if end == "flush" else finish(client, producer, end))
        await call(producer, "close")
    assert raised.value.details["records"] == 3 and isinstance(raised.value.__cause__, NotAuthorized)
    assert stored(fake) == 1


async def test_a_record_that_the_blocking_producer_rejects_later_is_counted(fake):
    async with opened(flyq.sync, fake.address, buffer_memory=1024) as (_, producer):
        await call(producer, "send_nowait", "t", bytes(2000))
        with pytest.raises(DeliveryFailed, match="1 record failed; first cause: RecordTooLarge"):
            await call(producer, "close")


async def test_the_client_raises_the_failures_of_a_dropped_producer(fake):
    async with opened(flyq.sync, fake.address) as (client, _):
        with pytest.warns(ResourceWarning):
            await asyncio.to_thread(lambda: client.producer().send_nowait("missing", b"v"))
            await until(lambda: client._connection.inboxes[0].has_ended)
        later = await call(client, "producer")
        await call(later, "close")
        with pytest.raises(DeliveryFailed, match="UnknownTopic"):
            await call(client, "close")


async def test_every_flush_that_waits_for_a_failed_record_raises(fake):
    async with opened(flyq, fake.address) as (_, producer):

        async def flush():
            await producer.flush()

        producer.send_nowait("missing", b"v")
        errors = await asyncio.gather(*(asyncio.create_task(flush()) for _ in range(2)), return_exceptions=True)
    assert [type(error.__cause__) for error in errors] == [UnknownTopic] * 2


@CLIENTS
async def test_closing_waits_through_an_outage(fake, set_default, api):
    set_default("CLOSE", 100)
    async with opened(api, fake.address) as (_, producer):
        fake.pause()
        await call(producer, "send", "t", b"v")
        asyncio.get_running_loop().call_later(0.6, fake.resume)
        await call(producer, "close")
        assert stored(fake) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ending", "raise_errors", "code"),
    [("", True, 120), (".exception()", True, 0), ("", False, 0), ("\nraise ValueError", True, 1)],
    ids=["unread", "read", "best effort", "exception"],
)
async def test_a_failure_at_exit_sets_the_status_and_skips_no_cleanup(fake, tmp_path, ending, raise_errors, code):
    unclosed = f"file = open({str(tmp_path / 'file')!r}, 'w'); file.write('buffered')\n"
    script = f"{unclosed}producer.send_nowait('missing', b'v'){ending}"
    async with program(script, fake.address, 5_000, raise_errors) as process:
        _, errors = await process.communicate()
    assert (process.returncode, stored(fake), (tmp_path / "file").read_text()) == (code, 1, "buffered")
    assert (b"the delivery of 1 record failed" in errors) == (ending != ".exception()")
