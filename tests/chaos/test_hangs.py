"""A client that hangs neither hides a violation nor prevents the verdict. No cluster is needed."""

import asyncio
import os
import shutil
import subprocess
import sys
import threading
from types import SimpleNamespace

import pytest

from tests.chaos import hangs
from tests.chaos.workload import Workload


@pytest.fixture
def without_gdb(monkeypatch):
    monkeypatch.setenv("PATH", "")


async def test_a_hang_is_reported_and_cancelled_even_if_its_clean_up_hangs(tmp_path, without_gdb):
    found = []
    with hangs.deadline(0.01, "closing", tmp_path, found.append):
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.Event().wait()
    assert [line.partition(";")[0] for line in found] == ["closing did not end within 0.01 s"]
    assert not asyncio.current_task().cancelling()


async def test_a_blocked_event_loop_is_reported_with_its_stack(tmp_path, without_gdb):
    reported = threading.Event()
    with hangs.deadline(0.01, "closing", tmp_path, lambda text: reported.set()):
        assert reported.wait(60)
    [stacks] = tmp_path.iterdir()
    assert "test_a_blocked_event_loop" in stacks.read_text()


async def test_another_cancellation_passes_the_deadline(tmp_path):
    found = []
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0):
            with hangs.deadline(60, "closing", tmp_path, found.append):
                await asyncio.Event().wait()
    assert not found


async def test_violations_are_reported_before_a_client_closes_and_the_checks_continue(tmp_path, without_gdb):
    workload, found = Workload(SimpleNamespace(directory=tmp_path, bootstrap="127.0.0.1:1"), [], None), []

    async def finds(*lines):
        return lines

    workload.transactions = SimpleNamespace(
        stop_faults=lambda: None, final_check=lambda _: finds("lost"), close_readers=asyncio.Event().wait
    )
    workload._check_topics, workload._check_replicas = finds, lambda _: finds("replicas differ")
    await workload.final_check(0.02, found.append)
    lines = [line.partition(" did not end")[0] for line in found]
    expected = ["lost", "replicas differ", "closing the readers of transactions"]
    assert [line for line in lines if line in expected] == expected


@pytest.mark.heavy
def test_the_stacks_show_the_threads_of_librdkafka(tmp_path):
    program = (
        "import confluent_kafka, sys; from tests.chaos.hangs import save_stacks\n"
        "consumer = confluent_kafka.Consumer({'group.id': 'g', 'log_level': 0}); save_stacks(sys.argv[1])"
    )
    subprocess.run([sys.executable, "-c", program, tmp_path], check=True)
    [text] = [path.read_text() for path in tmp_path.iterdir()]
    assert "in save_stacks" in text
    if shutil.which("gdb") is None:
        assert "install gdb" in text
    else:
        assert "rdk:main" in text or (os.geteuid() != 0 and "ptrace" in text)
