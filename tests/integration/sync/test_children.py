"""Forks and subprocesses get nothing of FlyQ's signal handling, and clients notice a fork by C code."""

from __future__ import annotations

import pytest

from flyq import TopicPartition

pytestmark = pytest.mark.slow

PRELUDE = """
import asyncio, ctypes, os, queue, signal, subprocess, threading, time, warnings
from flyq.host.console.signals import SignalHandler
warnings.simplefilter("ignore", DeprecationWarning)
libc = ctypes.PyDLL(None)  # its `fork` skips Python's hooks

def start(work, fork=os.fork):
    if pid := fork():
        return pid
    try:
        signal.alarm(30)
        work()
        os._exit(0)
    finally:
        sys.excepthook(*sys.exc_info())
        os._exit(1)

def exit_code(pid):
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])

def blocked():
    return signal.pthread_sigmask(signal.SIG_BLOCK, [])
"""


def succeeds(program, text, *arguments):
    running = program(PRELUDE + text, *arguments)
    assert (*running.communicate(timeout=90), running.returncode) == ("", "", 0)


@pytest.mark.parametrize("library", ["asyncio", "uvloop"])
def test_children_lose_signal_handlers(program, library):
    text = """
def has_defaults():
    assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
    assert signal.set_wakeup_fd(-1) == -1 and not blocked()

def idle():
    while True:
        time.sleep(0.01)

def terminate_at_once(fork):
    for _ in range(10):
        os.kill(pid := start(idle, fork), signal.SIGTERM)
        assert exit_code(pid) == -signal.SIGTERM

def make_children():
    assert exit_code(start(has_defaults)) == 0
    terminate_at_once(os.fork)
    assert not blocked()

async def main():
    loop, received = asyncio.get_running_loop(), asyncio.Queue()
    for number in (signal.SIGTERM, signal.SIGINT):
        SignalHandler(number, lambda number=number: received.put_nowait(number), loop)
    terminate_at_once(libc.fork)
    make_children()
    await asyncio.to_thread(make_children)
    for options in ({}, {"preexec_fn": os.setsid}):
        child = await asyncio.create_subprocess_exec("sleep", "30", **options)
        child.terminate()
        assert await child.wait() == -signal.SIGTERM
    threading.Thread(target=signal.raise_signal, args=(signal.SIGINT,)).start()
    assert await received.get() == signal.SIGINT and received.empty()

with asyncio.Runner(loop_factory=__import__(argv[0]).new_event_loop) as runner:
    runner.run(main())
"""
    succeeds(program, text, library)


def test_the_applications_own_handler_and_mask_stay(program):
    text = """
def unchanged():
    assert signal.getsignal(signal.SIGTERM) is print and blocked() == {signal.SIGTERM}

handler = SignalHandler(signal.SIGTERM, sys.exit)
signal.signal(signal.SIGTERM, print)
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
assert exit_code(start(unchanged)) == 0
handler.remove()
unchanged()
"""
    succeeds(program, text)


def test_no_thread_blocks_signals_and_each_can_stop_a_run(program, topic):
    text = """
def convert(_):
    child = subprocess.Popen(["sleep", "30"])
    child.terminate()
    results.put((child.wait(), blocked()))

def handle(record):
    convert(record)
    signal.raise_signal(signal.SIGTERM)  # in this thread, so that the main thread is not interrupted

results = queue.Queue()
with flyq.sync.connect(address) as client:
    client.producer(linger_ms=100).send(argv[0], b"v").add_done_callback(convert)
    with client.consumer(argv[0], group_id="g", auto_offset_reset="earliest") as consumer:
        consumer.run(handle)
assert results.get() == results.get() == (-signal.SIGTERM, set())
"""
    succeeds(program, text, topic)


def test_every_first_call_notices_a_fork_by_c_code(client, program, topic):
    text = """
client, topic = flyq.sync.connect(address), argv[0]
producer, consumer = client.producer(), client.consumer(topic)
producer.send_and_wait(topic, b"v")

def refused():
    try:
        consumer.getone()
    except flyq.errors.ClientForked:
        return
    raise AssertionError

# Pause the background thread: the child would hang if that thread were waiting for the GIL during the fork.
sys.setswitchinterval(60)
paused, resume = threading.Event(), threading.Event()
client._connection.background.call_soon(lambda: (paused.set(), resume.wait()))
paused.wait()
producer.send(topic, b"pending")

def fork_without_hooks():
    # Python 3.13 keeps the waiters for locks on their threads' stacks, and can crash once a child reuses those stacks.
    pid = libc.fork()
    if not pid and sys.version_info >= (3, 13):
        ctypes.pythonapi._PyParkingLot_AfterFork()
    return pid

def send_in_the_same_millisecond():
    for _ in range(10):
        producer._writer._inbox.now_ms = time.time_ns() // 1_000_000
        producer.send(topic, b"v")
    producer.flush()

for work in (
    send_in_the_same_millisecond,
    lambda: producer.send_nowait(topic, b"v").result(),
    lambda: producer.send_many(topic, [b"v"]),
    lambda: client.producer().send_and_wait(topic, b"v"),
    lambda: flyq.sync.connect(address).producer().send_and_wait(topic, b"v"),
    lambda: client.admin.describe_topics([topic]),
    refused, producer.flush, producer.close, consumer.close, client.close, sys.modules["atexit"]._run_exitfuncs,
):
    assert exit_code(start(work, fork_without_hooks)) == 0, work
resume.set()
"""
    succeeds(program, text, topic)
    partition = TopicPartition(topic, 0)
    assert client.admin.list_offsets({partition: "latest"})[partition].offset == 16


def test_an_asyncio_producer_refuses_a_fork_by_c_code(program, topic):
    text = """
async def main():
    async with flyq.connect(address) as client, client.producer() as producer:
        assert exit_code(start(lambda: producer.send_nowait(argv[0], b"v"), libc.fork)) == 1

asyncio.run(main())
"""
    running = program(PRELUDE + text, topic)
    assert "started in another process" in running.communicate(timeout=90)[1]
    assert running.returncode == 0
