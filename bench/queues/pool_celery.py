"""Celery's side of the process pool rows. It imports nothing of FlyQ, which would count towards Celery's memory."""

from __future__ import annotations

import sys

from celery import Celery

from bench.queues.pool_app import task

app = Celery()
app.conf.update(task_acks_late=True, task_ignore_result=True, task_time_limit=3600)  # FlyQ's default time limit
job = app.task(name="job")(task)

if __name__ == "__main__":
    for line in sys.stdin:
        job.delay(line.removesuffix("\n"))
