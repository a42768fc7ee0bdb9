"""Measures `flyq worker --isolate`, `manage.py flyq_worker` and Celery's prefork pool, as commands, from outside."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from bench.headline.meter import Job, Sample
from bench.process import Child, cpu_seconds, proportional_memory_mib
from bench.published.other_load import outside, read_processes
from bench.queues.django_environment import django_python
from bench.queues.plan import CONCURRENCY
from bench.queues.pool_app import DONE_VARIABLE, ENTRY_BYTES
from bench.queues.progress import payloads
from bench.queues.valkey import CELERY
from bench.queues.worker import fill
from bench.source_tree import ROOT
from bench.systems.programs import python_environment

_POLL_SECONDS = 0.02
_CELERY_APP = "bench.queues.pool_celery"


async def measure_pool(job: Job, directory: Path) -> Sample:
    """Fill a queue and time the worker. Raises `RuntimeError` if it exits or repeats a job."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("CELERY_")}
    if job.action == "django":
        environment["DJANGO_SETTINGS_MODULE"] = "bench.queues.pool_settings"
    if job.client == "celery":
        python = django_python() if job.action == "django" else str(python_environment(CELERY) / "bin/python")
        environment["CELERY_BROKER_URL"] = f"redis://{job.address}"
        await _enqueue(job, [python, "-m", _CELERY_APP], environment)
        arguments = f"celery -A {_CELERY_APP} worker -P prefork --without-gossip --without-mingle --without-heartbeat"
    elif job.action == "django":
        python = django_python()
        environment |= {
            "FLYQ_BOOTSTRAP_SERVERS": job.address,
            "FLYQ_NO_EXTENSIONS": "1",
            "PYTHONPATH": str(ROOT),
            "BENCH_TASK_PREFIX": job.topic,
        }
        await _enqueue(job, [python, "-m", "bench.queues.pool_django"], environment)
        arguments = "django flyq_worker --log-level=warning"  # Celery's default level
    else:
        python = sys.executable
        await asyncio.to_thread(fill, job)
        source = f"--queue {job.topic} --group {job.topic} -b {job.address}"
        arguments = f"flyq worker bench.queues.pool_app:handle {source} --drop-failed --isolate"
    command = [python, "-m", *arguments.split(), f"--concurrency={CONCURRENCY[job.action]}"]
    with tempfile.NamedTemporaryFile(dir=directory) as done:
        environment[DONE_VARIABLE] = done.name
        worker = await Child.start(*command, log=directory / "pool.log", environment=environment, log_stdout=True)
        try:
            sample = await _time_worker(job, worker, done.fileno())
        finally:
            await worker.stop()
        handled = done.read().split()
    if repeated := len(handled) - len(set(handled)):
        raise RuntimeError(f"{repeated} of {len(handled)} deliveries were repeats")
    return sample


async def _enqueue(job: Job, command: list[str], environment: dict[str, str]) -> None:
    values = b"\n".join(payloads(job.records))
    await asyncio.to_thread(subprocess.run, command, input=values, env=environment, cwd=ROOT, check=True)


async def _time_worker(job: Job, worker: Child, done: int) -> Sample:
    def handled() -> int:
        return os.fstat(done).st_size // ENTRY_BYTES

    async def wait_for(count: int, deadline: float = float("inf")) -> None:
        while handled() < count and time.perf_counter() < deadline:
            if worker.exited:
                raise RuntimeError(f"the worker exited: {worker.log_tail()}")
            await asyncio.sleep(_POLL_SECONDS)

    def clocks() -> tuple[float, ...]:
        return handled(), time.perf_counter(), sum(map(cpu_seconds, pids)), sum(map(cpu_seconds, job.broker_pids))

    await wait_for(job.records // 10)  # the pool starts its children meanwhile
    pids = _process_tree(worker.pid)
    before = clocks()
    await wait_for(job.records, time.perf_counter() + job.seconds)
    records, seconds, client, broker = (end - start for start, end in zip(before, clocks(), strict=True))
    return {
        "records": records,
        "seconds": seconds,
        "rate": records / seconds,
        "client_cpu": client / max(records, 1) * 1e6,
        "broker_cpu": broker / max(records, 1) * 1e6,
        "memory": sum(map(proportional_memory_mib, _process_tree(worker.pid))),
    }


def _process_tree(root: int) -> set[int]:
    processes = read_processes()
    return processes.keys() - outside(processes, root).keys()
