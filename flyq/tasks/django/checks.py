"""The system checks of a backend's settings. They do not connect to the brokers."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import msgspec
from django.apps import apps
from django.conf import settings
from django.core import checks
from django.core.exceptions import ImproperlyConfigured

from flyq.client.api import connect
from flyq.model.errors import FlyqError
from flyq.model.names import check_changeable, check_topic_name
from flyq.tasks.django.connection import connection_settings
from flyq.tasks.django.options import Options, convert
from flyq.tasks.django.schedules import load_schedule


class _Entry(msgspec.Struct, rename="upper"):
    backend: str
    queues: list[str] = []
    options: Any = {}


def check_backend(alias: str, params: Mapping[str, Any]) -> Iterator[checks.CheckMessage]:
    origin = f"TASKS[{alias!r}]"
    if not apps.is_installed("flyq.tasks.django"):
        yield checks.Warning("manage.py flyq_worker needs 'flyq.tasks.django' in INSTALLED_APPS", id="flyq.W001")
    try:
        target = connection_settings()
        connect(target.settings.bootstrap_servers, **target.options())  # validates, and is never started
    except FlyqError as error:
        yield checks.Error(f"FlyQ's connection settings are invalid: {error}", id="flyq.E001")
    try:
        entry = convert(params, _Entry, origin)
        options = convert(entry.options, Options, f"{origin}['OPTIONS']")
    except ImproperlyConfigured as error:
        yield checks.Error(str(error), id="flyq.E002")
        return
    try:
        for topic in (options.result_topic, *map(options.queue_topic, entry.queues)):
            check_changeable(check_topic_name(topic))
    except FlyqError as error:
        yield checks.Error(f"{origin}: PREFIX and QUEUES must form topic names: {error}", id="flyq.E003")
    if options.outbox is not None:
        if options.outbox not in settings.DATABASES:
            yield checks.Error(f"{origin}: OUTBOX {options.outbox!r} is not an alias in DATABASES", id="flyq.E004")
        if not apps.is_installed("flyq.outbox.django"):
            yield checks.Error(f"{origin}: OUTBOX needs 'flyq.outbox.django' in INSTALLED_APPS", id="flyq.E004")
    for name in options.schedules:
        try:
            load_schedule(alias, options, name)
        except ImproperlyConfigured as error:
            yield checks.Error(str(error), id="flyq.E005")
