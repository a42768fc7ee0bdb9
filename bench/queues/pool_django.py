"""FlyQ's side of the Django rows. As a program, it enqueues a task for each line of its input."""

from __future__ import annotations

import sys
from concurrent.futures import ThreadPoolExecutor

from django.tasks import task

from bench.queues import pool_app


@task
def job(value: str) -> None:
    pool_app.task(value)


if __name__ == "__main__":
    from bench.queues import pool_django  # a worker could not import a task of `__main__`

    with ThreadPoolExecutor(32) as threads:
        list(threads.map(pool_django.job.enqueue, sys.stdin.read().split("\n")))
