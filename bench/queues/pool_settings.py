"""The Django project of both systems. Celery's processes load nothing of FlyQ."""

import os

SECRET_KEY = "benchmark"
if _prefix := os.environ.get("BENCH_TASK_PREFIX"):
    INSTALLED_APPS = ["flyq.tasks.django"]
    TASKS = {"default": {"BACKEND": "flyq.tasks.django.Backend", "OPTIONS": {"PREFIX": _prefix}}}
