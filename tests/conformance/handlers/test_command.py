"""What `flyq worker` adds to the contract: it replaces processes, and keeps records without stopping."""

import os
import re
import signal
import subprocess
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from flyq.host.ports import free_ports
from flyq.host.process import resident_bytes
from tests.conformance.handlers.paths import SOURCES, RunPath

pytestmark = pytest.mark.slow

ISOLATED = RunPath("command", "queue", "child")
OVERSIZED = "raises" + "\0" * 20_000


def state(pid):
    return subprocess.run(["ps", "-o", "stat=", "-p", str(pid)], capture_output=True).stdout[:1]


def is_running(pid):
    return state(pid) not in (b"", b"Z")


def probe(port, path="livez"):
    try:
        response = urllib.request.urlopen(f"http://127.0.0.1:{port}/{path}")
    except urllib.error.HTTPError as error:
        response = error
    with response:
        return response.read().decode()


@pytest.mark.extended_except(first=1)
@pytest.mark.parametrize(
    ("source", "option"), [*((source, "--processes=1") for source in SOURCES), ("queue", "--reload")]
)
def test_a_process_whose_threads_are_used_up_is_replaced(start, source, option):
    run = start(RunPath("command", source, "thread"), "--concurrency=2", "--attempts=1", option, limit_ms=1_000)
    run.send("hangs", "hangs", "later")
    run.until(lambda: run.finished() == 3 and run.outputs())
    assert ([kind for kind, _ in run.letters()], run.outputs()) == (["hangs"] * 2, ["later"])
    assert run.log().count("replacing this process") == 1
    run.process.terminate()
    assert run.process.wait() == 0


def test_a_key_does_not_continue_beside_its_hung_thread(start):
    run = start(RunPath("command", "group", "thread"), limit_ms=1_000)
    run.send("hangs", "later", key=b"k")
    run.until(lambda: run.calls("later"))
    assert "replacing this process" in run.log()
    assert len(run.calls("hangs")) == len(run.letters()) == 1


@pytest.mark.parametrize(("source", "attempts"), [("group", 2), ("queue", 1)])
def test_only_the_records_that_fill_the_default_executor_become_dead_letters(start, source, attempts):
    hanging = ["hangs_in_thread"] * ThreadPoolExecutor()._max_workers
    options = f"--attempts={attempts}", "--shutdown-timeout=0s"
    run = start(RunPath("command", source, "coroutine"), *options, limit_ms=2_000)
    run.send(*hanging)
    run.until(lambda: len(run.calls("hangs_in_thread")) >= len(hanging))
    run.send("uses_thread")
    run.until(lambda: run.finished() > len(hanging) or len(run.calls("hangs_in_thread")) > len(hanging))
    assert ([kind for kind, _ in run.letters()], run.outputs()) == (hanging, ["uses_thread"])


@pytest.mark.parametrize("source", ["group", "queue"])
def test_a_hung_decoder_fails_only_its_own_record(start, source):
    run = start(RunPath("command", source, "thread"), "--attempts=1", "--shutdown-timeout=0s", limit_ms=1_000)
    run.send("decoder_hangs")
    run.until(lambda: run.calls("decoder_hangs"))
    run.send("later")
    run.until(lambda: run.finished() == 2)
    assert ([kind for kind, _ in run.letters()], run.outputs()) == (["decoder_hangs"], ["later"])


def test_a_process_is_not_replaced_before_its_hung_record_can_be_committed(start):
    run = start(RunPath("command", "group", "thread"), limit_ms=1_000)
    run.send("retry_soon")
    run.send("hangs", "later", key=b"k")
    run.until(lambda: run.calls("later") or len(run.calls("hangs")) > 1)
    assert ([attempt for attempt, _ in run.calls("retry_soon")], len(run.calls("hangs"))) == ([1, 2], 1)


def test_a_kept_record_frees_its_handler_when_its_hung_call_returns(start):
    run = start(RunPath("command", "group", "thread"), "--concurrency=1", limit_ms=1_000)
    run.send("waits" + "\0" * 20_000, "later")
    run.until(lambda: "is kept" in run.log())
    (run.directory / "go").touch()
    run.until(lambda: run.calls("later"))


def test_a_record_is_kept_until_its_dead_letter_fits(start):
    runs = [start(RunPath("command", source, "thread"), "--concurrency=1", partitions=2) for source in SOURCES]
    for run in runs:
        run.send(OVERSIZED)
    for run in runs:
        run.until(lambda run=run: "is kept, because its dead letter cannot be written" in run.log())
        run.send("later", partition=1)
        run.until(lambda run=run: run.finished() == 1)
        run.client.admin.alter_configs(f"{run.name}.dlq", {"max.message.bytes": 100_000})
    for run in runs:
        run.until(lambda run=run: run.finished() == 2 and run.letters())
        assert (run.letters(), len(run.calls("raises"))) == ([("raises", "KeyError: 'currency'")], 2)


def test_a_kept_record_pauses_only_its_partition(start):
    [port] = free_ports(1)
    run = start(RunPath("command", "group", "coroutine"), f"--listen=127.0.0.1:{port}", partitions=2)
    run.send(OVERSIZED, *["behind"] * 1_500)
    run.until(lambda: len(run.calls("behind")) >= 1_000)
    run.send(*["later"] * 1_500, partition=1)
    run.until(lambda: run.finished() == 1_500)
    assert probe(port) == "ok\n"
    run.send(OVERSIZED, *["behind"] * 1_500, partition=1)
    run.until(lambda: "every partition waits for a dead letter" in probe(port))
    run.client.admin.alter_configs(f"{run.name}.dlq", {"max.message.bytes": 100_000})
    run.until(lambda: run.finished() == 4_502)
    assert (len(run.calls("behind")), probe(port)) == (3_000, "ok\n")


@pytest.mark.parametrize("source", SOURCES)
def test_a_requested_delay_holds_no_handler(start, source):
    run = start(RunPath("command", source, "thread"), "--concurrency=1")
    run.send("retry_tomorrow", "same_key", key=b"k")
    run.send("later")
    kinds = ["retry_tomorrow", "later", *["same_key"] * (source == "queue")]  # a queue promises no order
    run.until(lambda: all(map(run.calls, kinds)))
    run.process.terminate()
    assert (run.process.wait(), run.finished()) == (0, 0)
    assert (len(run.calls("retry_tomorrow")), bool(run.calls("same_key"))) == (1, source == "queue")


def test_max_jobs_and_the_death_of_an_idle_child(start):
    run = start(ISOLATED, "--concurrency=1", "--max-jobs=2")
    run.send(*["succeeds"] * 3)
    run.until(lambda: run.finished() == 3)
    first, second, third = (pid for _, pid in run.calls("succeeds"))
    assert first == second != third
    os.kill(third, signal.SIGKILL)
    run.send("later")
    assert run.until(lambda: run.calls("later"))[0][0] == 1


@pytest.mark.parametrize(
    ("earlier", "is_killed"), [([], True), (["dies_slowly"], True), (["leaves_fork"], True), ([], False)], ids=str
)
def test_a_call_that_its_child_never_began_uses_no_attempt(start, earlier, is_killed):
    [port], limit = free_ports(1), {} if is_killed else {"limit_ms": 2_000}
    codec = "--key-codec=tests.conformance.handlers.announced:decode"
    run = start(ISOLATED, "--concurrency=1", f"--listen=127.0.0.1:{port}", codec, **limit)
    run.until(lambda: "with concurrency" in run.log())
    run.send(*earlier)
    run.until(lambda: run.finished() == len(earlier))
    pid = int((run.directory / "children").read_text())
    os.kill(pid, signal.SIGUSR1 if "dies_slowly" in earlier else signal.SIGSTOP)
    run.until(lambda: state(pid) == b"T")
    run.send("later")
    if is_killed:
        run.until(lambda: re.search(r"^flyq_worker_handlers_running\S+ 1", probe(port, "metrics"), re.MULTILINE))
        os.kill(pid, signal.SIGKILL)
    assert run.until(lambda: run.calls("later"))[0][0] == 1
    assert f"idle process {pid} was killed" in run.log()


@pytest.mark.skipif(resident_bytes() < 0, reason="needs Linux")
def test_max_memory(start):
    run = start(ISOLATED, "--concurrency=1", "--max-memory=128MiB", "--attempts=1")
    run.send("maps_file", "leaks", "leaks", "leaks", "grows")
    run.until(lambda: run.finished() == 5)
    assert run.calls("maps_file")[0] == run.calls("leaks")[0]
    assert len({pid for _, pid in run.calls("leaks")}) > 1
    [(kind, error)] = run.letters()
    assert kind == "grows" and "--max-memory" in error


@pytest.mark.parametrize("ending", ["time limit", signal.SIGTERM, signal.SIGKILL])
def test_no_descendant_outlives_its_call(start, ending):
    limit = {"limit_ms": 2_000} if ending == "time limit" else {}
    run = start(ISOLATED, "--concurrency=1", "--attempts=1", "--shutdown-timeout=10ms", **limit)
    (noted := run.directory / "subprocess").touch()
    run.send("hangs_in_subprocess")
    pids = [*run.until(noted.read_text).split(), run.calls("hangs_in_subprocess")[0][1]]
    if not limit:
        run.process.send_signal(ending)
        assert (run.process.wait(), run.finished()) == (0 if ending == signal.SIGTERM else -ending, 0)
    run.until(lambda: not any(map(is_running, pids)), may_exit=not limit)


@pytest.mark.skipif(resident_bytes() < 0, reason="needs Linux")
def test_a_retry_begins_after_the_descendants_of_a_crashed_child_and_no_others_have_ended(start):
    run = start(ISOLATED, "--concurrency=2", "--shutdown-timeout=10ms")
    (noted := run.directory / "subprocess").touch()
    run.send("hangs_in_subprocess")
    others = run.until(noted.read_text).split()
    run.send("crashes_beside_subprocess")
    run.until(lambda: run.outputs() or run.letters())
    assert (run.outputs(), len(run.calls("crashes_beside_subprocess"))) == (["crashes_beside_subprocess"], 2)
    assert all(map(is_running, others))


@pytest.mark.skipif(resident_bytes() < 0, reason="needs Linux")
def test_a_detached_process_outlives_a_child_that_exits_in_order(start):
    run = start(ISOLATED, "--concurrency=1", "--max-jobs=1")
    run.send("starts_subprocess", "later")
    run.until(lambda: run.finished() == 2)
    attached, *detached = map(int, (run.directory / "subprocess").read_text().split())
    run.until(lambda: not is_running(attached))
    for pid in detached:
        assert is_running(pid)
        os.kill(pid, signal.SIGKILL)


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "stopped"])
def test_a_child_ends_although_its_guard_was_signalled(start, number):
    limit = {"limit_ms": 2_000} if number == signal.SIGSTOP else {}
    run = start(ISOLATED, "--concurrency=1", "--attempts=1", **limit)
    run.send("hangs")
    [(_, pid)] = run.until(lambda: run.calls("hangs"))
    with suppress(ProcessLookupError):  # the time limit has passed already
        os.kill(os.getpgid(pid), number)
    run.until(lambda: run.letters() and not is_running(pid))


def test_sigterm_to_every_process_lets_the_call_finish(start):
    run = start(ISOLATED, "--concurrency=1", "--shutdown-timeout=60s")
    run.send("waits")
    [(_, pid)] = run.until(lambda: run.calls("waits"))
    for each in (pid, os.getpgid(pid), run.process.pid):
        os.kill(each, signal.SIGTERM)
    run.until(lambda: "stopping" in run.log())
    (run.directory / "go").touch()
    assert (run.process.wait(), run.finished(), run.outputs()) == (0, 1, ["waits"])


@pytest.mark.parametrize(
    ("option", "message"), [("--key-codec=absent:f", "there is no module"), ("--max-memory=1MiB", "--max-memory")]
)
def test_children_that_cannot_start_end_the_command(start, option, message):
    run = start(ISOLATED, option)
    assert (run.process.wait(), run.log().count(message)) == (2, 1)


def test_retry_on_applies_in_children(start):
    run = start(ISOLATED, "--retry-on=KeyError", "--retry-on=flyq.errors:RecordTooLarge")
    calls = {"raises": 2, "failed_send": 2, "killed": 2, "retry_after": 2, "frozen": 1, "decoder_outage": 2}
    run.send(*calls)
    run.until(lambda: run.finished() == len(calls))
    assert {kind: len(run.calls(kind)) for kind in calls} == calls
