"""The options that let `flyq worker` replace a program around `run`: `--lifespan` and the codecs for output."""

import signal

import pytest

import flyq
from tests.support.commands import START_SECONDS, environment, read_line, start, stop
from tests.support.waiting import block_until

pytestmark = pytest.mark.slow

APP = """
import asyncio, contextlib, contextvars, dataclasses, os, time

setting = contextvars.ContextVar("setting")

def say(*words):
    os.write(1, (" ".join(map(str, words)) + "\\n").encode())

@contextlib.contextmanager
def plain():
    asyncio.run(asyncio.sleep(0))  # fails inside an event loop
    setting.set("set")
    say("enter")
    yield os.getpid()
    say("exit")

@contextlib.asynccontextmanager
async def asynchronous():
    token = setting.set("set")
    say("enter")
    async with asyncio.TaskGroup():
        yield os.getpid()
    setting.reset(token)
    say("exit")

def until_released(record, state):
    say("start", state == os.getpid(), setting.get())
    while not os.path.exists("released"):
        time.sleep(0.01)
    say("end")

async def until_released_async(record, state):
    await asyncio.to_thread(until_released, record, state)

def session():
    import aiohttp
    return aiohttp.ClientSession()

async def use_session(record, state):
    say(type(state).__name__, state._loop is asyncio.get_running_loop(), state.closed)

def show(record):
    say("handled", record.offset)

def fail(record):
    raise KeyError

@contextlib.contextmanager
def broken():
    raise ConnectionError("no database")
    yield

@contextlib.asynccontextmanager
async def broken_async():
    raise ConnectionError("no database")
    yield

@contextlib.contextmanager
def broken_exit():
    yield
    raise OSError("cannot close")

@contextlib.contextmanager
def slow():
    try:
        say("enter")
        time.sleep(3600)
        yield
    finally:
        say("exit")

@contextlib.asynccontextmanager
async def slow_async():
    try:
        say("enter")
        await asyncio.sleep(3600)
        yield
    finally:
        say("exit")

@contextlib.asynccontextmanager
async def with_task():
    async def refresh():
        await event.wait()
        raise LookupError("token expired")

    event = asyncio.Event()
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(refresh())
        yield event

async def break_task(record, state):
    say(state.is_set())
    state.set()
    await asyncio.sleep(0.05)

async def undecorated():
    yield

@dataclasses.dataclass
class Invoice:
    number: int

def send(record, producer):
    if record.offset == 0:
        producer.send("out", Invoice(1), key="a")
        producer.send_many("out", [("b", Invoice(2)), Invoice(3), ("c", None)])
    elif record.offset == 1:
        producer.send_many("out", ["not an invoice"])
    else:
        with contextlib.suppress(Exception):
            producer.send("out", "not an invoice")

async def send_async(record, producer):
    if record.offset == 0:
        await producer.send("out", Invoice(1), key="a")
        await producer.send_many("out", [("b", Invoice(2)), Invoice(3), ("c", None)])
    elif record.offset == 1:
        await producer.send_many("out", ["not an invoice"])
    else:
        with contextlib.suppress(Exception):
            await producer.send("out", "not an invoice")
"""
TOPIC, QUEUE = "--topic=in", "--queue=in --dead-letter-topic=dead"
ISOLATE = "--isolate --concurrency=1"


@pytest.fixture
def worker(flyq_broker, tmp_path):
    def command(arguments):
        env = environment(FLYQ_BOOTSTRAP_SERVERS=flyq_broker.bootstrap_servers)
        processes.append(start("worker", "-gg", *arguments.split(), env=env, cwd=tmp_path))
        return processes[-1]

    (tmp_path / "app.py").write_text(APP)
    for topic in ("in", "out", "dead"):
        flyq_broker.create_topic(topic, 1)
    flyq_broker.send("in", b"", key=b"k")
    processes = []
    yield command
    for process in processes:
        with process:
            process.kill()


def lines(process, count):
    return [read_line(process.stdout).decode().strip() for _ in range(count)]


def ending(process):
    out, err = process.communicate(timeout=START_SECONDS)
    return process.returncode, out.decode(), err.decode()


@pytest.mark.parametrize(
    ("arguments", "processes"),
    [
        (f"app:until_released --lifespan=app:plain {TOPIC}", 1),
        (f"app:until_released_async --lifespan=app:asynchronous {QUEUE}", 1),
        (f"app:until_released --lifespan=app:plain {QUEUE} --isolate --concurrency=2", 2),
        (f"app:until_released_async --lifespan=app:asynchronous {TOPIC} {ISOLATE}", 1),
        (f"app:until_released --lifespan=app:asynchronous {TOPIC} --processes=2", 2),
    ],
)
def test_a_lifespan_encloses_the_handlers_of_each_process(worker, tmp_path, arguments, processes):
    process = worker(f"{arguments} --shutdown-timeout=1m")
    assert sorted(lines(process, processes + 1)) == ["enter"] * processes + ["start True set"]
    process.send_signal(signal.SIGTERM)
    while b"stopping" not in (line := read_line(process.stderr)):
        assert line
    (tmp_path / "released").touch()
    code, out, _ = ending(process)
    assert code == 0
    assert sorted(out.split()) == ["end"] + ["exit"] * processes
    assert out.split()[-1] == "exit"


@pytest.mark.parametrize("options", ["", ISOLATE])
def test_a_session_belongs_to_the_loop_of_the_handlers(worker, options):
    process = worker(f"app:use_session --lifespan=app:session {TOPIC} {options}")
    assert lines(process, 1) == ["ClientSession True False"]
    code, _, err = stop(process)
    assert code == 0 and b"Unclosed" not in err


def test_a_replaced_child_leaves_its_lifespan_before_the_next_enters(worker):
    process = worker(f"app:show --lifespan=app:plain {TOPIC} {ISOLATE} --max-jobs=1")
    assert lines(process, 4) == ["enter", "handled 0", "exit", "enter"]


@pytest.mark.parametrize(
    "arguments",
    [f"broken {TOPIC}", f"broken_async {QUEUE}", f"broken_async {TOPIC} {ISOLATE}", f"broken {QUEUE} --processes=2"],
)
def test_a_failed_start_up_touches_no_record(worker, flyq_broker, arguments):
    code, out, err = ending(worker(f"app:show --lifespan=app:{arguments}"))
    assert (code, out) == (1, "")
    assert f"--lifespan app:{arguments.split()[0]} failed at start-up: ConnectionError: no database" in err
    with flyq.sync.connect(flyq_broker.bootstrap_servers) as client:
        assert not client.admin.list_groups()


@pytest.mark.parametrize("lifespan", ["slow", "slow_async"])
def test_sigterm_unwinds_a_start_up(worker, lifespan):
    process = worker(f"app:show --lifespan=app:{lifespan} {TOPIC}")
    assert lines(process, 1) == ["enter"]
    assert stop(process, signal.SIGTERM) == (0, b"exit\n", b"")


def test_a_lifespan_exits_after_an_error_of_the_worker(worker):
    code, out, err = ending(worker(f"app:fail --lifespan=app:asynchronous {TOPIC} --attempts=1"))
    assert (code, out.split()) == (1, ["enter", "exit"])
    assert "use --dead-letter-topic" in err


@pytest.mark.parametrize(("options", "expected"), [("", 1), (ISOLATE, 0)])
def test_a_failed_exit_is_reported(worker, options, expected):
    process = worker(f"app:show --lifespan=app:broken_exit {TOPIC} {options}")
    assert lines(process, 1) == ["handled 0"]
    code, _, err = stop(process)
    assert code == expected
    assert b"--lifespan app:broken_exit failed after start-up: OSError: cannot close" in err


def test_a_failed_task_of_a_lifespan_stops_the_worker(worker):
    code, _, err = ending(worker(f"app:break_task --lifespan=app:with_task {TOPIC}"))
    assert code == 1 and "token expired" in err


def test_a_failed_task_of_a_lifespan_replaces_its_child(worker, flyq_broker):
    flyq_broker.send("in", b"")
    assert lines(worker(f"app:break_task --lifespan=app:with_task {TOPIC} {ISOLATE}"), 2) == ["False", "False"]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("app:show --lifespan=app:undecorated", "returned async_generator, not a context manager; decorate"),
        ("app:show --lifespan=app:setting", "neither a context manager nor a function"),
        ("app:use_session", "'state'; --lifespan supplies it"),
        ("app:show --output-value-codec=json", "--output-value-codec needs a handler of the form"),
        ("app:send --output-key-codec=txt", "--output-key-codec takes text, json, cbor, schema or"),
    ],
)
def test_mistakes_are_refused(worker, arguments, message):
    code, out, err = ending(worker(f"{arguments} {TOPIC}"))
    assert (code, out) == (2, "")
    assert message in err


@pytest.mark.parametrize(
    "arguments",
    [
        f"app:send {QUEUE} --concurrency=1",
        f"app:send_async {TOPIC}",
        f"app:send_async {TOPIC} --transactional-id=t",
        f"app:send {QUEUE} {ISOLATE}",
        f"app:send_async {TOPIC} {ISOLATE} --transactional-id=t",
    ],
)
def test_a_handler_sends_typed_records(worker, flyq_broker, arguments):
    for value in (b"in a list", b"caught"):
        flyq_broker.send("in", value, key=b"k")
    codecs = "--output-value-codec=app:Invoice --output-key-codec=text"
    worker(f"{arguments} {codecs} --attempts=1 --dead-letter-topic=dead")
    with flyq.sync.connect(flyq_broker.bootstrap_servers) as client:
        block_until(lambda: finished(client) == 3)
    assert [(record.key, record.value) for record in flyq_broker.read_records("out")] == [
        (b"a", b'{"number":1}'),
        (b"b", b'{"number":2}'),
        (None, b'{"number":3}'),
        (b"c", None),
    ]
    letters = flyq_broker.read_records("dead")
    assert [letter.value for letter in letters] == [b"in a list", *[b"caught"] * ("transactional" in arguments)]
    assert all(b"expected Invoice, not str" in dict(letter.headers)["flyq-error"] for letter in letters)


def finished(client):
    try:
        return sum(each.offset for each in client.admin.group_offsets("g").values())
    except flyq.errors.UnknownGroup:
        return 0
