"""The timed runs of plain functions: in the `flyq worker` command, and with `flyq.sync`."""

from __future__ import annotations

import asyncio
import subprocess
import sys

import msgspec

import flyq.sync
from bench.headline.meter import Meter, Sample
from bench.transactions import flyq_clients
from bench.transactions.job import CopyJob
from bench.transactions.plain_handlers import PlainHandlers
from bench.transactions.plan import BATCH_WORKER

_APP = "bench.transactions.worker_app"


def measure(job: CopyJob, meter: Meter) -> Sample:
    asyncio.run(flyq_clients.fill(job))
    sample = _sync_run(job, meter) if job.client == "sync" else _worker_command(job)
    asyncio.run(flyq_clients.verify(job, [int(sample["records"])]))
    return sample


def _sync_run(job: CopyJob, meter: Meter) -> Sample:
    handlers, [group] = PlainHandlers(job, meter), job.groups
    with (
        flyq.sync.connect(job.address) as client,
        client.producer() as producer,
        client.consumer(job.topic, group_id=group) as consumer,
    ):
        consumer.run(handlers.copy, producer=producer)
    handlers.stop_meter()
    return meter.sample()


def _worker_command(job: CopyJob) -> Sample:
    """Run the command with its defaults. Raises `RuntimeError` if it fails."""
    handler, [group] = "copy" if job.sends else "handle", job.groups
    source = f"--queue {job.topic} --drop-failed" if job.is_queue else f"--topic {job.topic}"
    if job.client == BATCH_WORKER:
        handler, source = "copy_list", f"{source} --batch-size 500"
    arguments = f"flyq worker {_APP}:{handler} {source} --group {group} -b {job.address} --lifespan {_APP}:lifespan"
    command = [sys.executable, "-m", *arguments.split()]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as worker:
        assert worker.stdin is not None and worker.stdout is not None
        worker.stdin.write(msgspec.json.encode(job) + b"\n")
        output = worker.stdout.read()
        if status := worker.wait():
            raise RuntimeError(f"flyq worker exited with status {status}")
    return msgspec.json.decode(output, type=Sample)
