"""Imports the handler, codecs, lifespan, schedules and exception classes that the command line names."""

from __future__ import annotations

import inspect
import os
import sys
from collections.abc import Callable
from functools import partial
from importlib import import_module
from typing import Any, NamedTuple

from flyq.client.handlers.failure import FailureLogger
from flyq.client.handlers.signature import check_parameters, is_async, refuse_generator, signature_of
from flyq.client.periodic.schedule import Schedule, by_topic
from flyq.client.retry import Retry
from flyq.client.serialization import Deserializer, RecordSerializer, Serializer
from flyq.model.errors import UsageError
from flyq.program.django_settings import apply_connection, settings_source, with_django_settings
from flyq.worker.importing import import_object, importing, load_codec, load_output_codec, prepare_imports
from flyq.worker.lifespan import Lifespan
from flyq.worker.options import WorkerOptions
from flyq.worker.sentry_support import with_own_sentry_scope

_TASKS = 64
_THREADS = 8
"""Each thread may hold a database connection, and PostgreSQL allows 100 by default."""


class Application(NamedTuple):
    handler: Callable[..., Any] | None
    """None if only child processes import it."""
    is_async: bool
    takes_producer: bool
    concurrency: int
    retry: Retry
    key_codec: Deserializer[Any] | None
    value_codec: Deserializer[Any] | None
    schedules: tuple[Schedule, ...]
    output_key_codec: Serializer[Any] | None = None
    output_value_codec: Serializer[Any] | None = None
    lifespan: Lifespan | None = None


def load_application(options: WorkerOptions) -> Application:
    """Import the application. Call this outside an event loop, because modules may block. Raises `FlyqError`."""
    uses_django = prepare_imports(None if options.launch is None else options.launch.sys_path)
    if options.launch is not None:
        _check_settings(options.launch.settings_source)
    handler = import_object("HANDLER", options.handler)
    takes_producer, takes_state = _check_handler(options, handler)
    is_coroutine = is_async(handler)
    handler = refuse_generator(handler)  # before further wrappers hide a decorated one
    if not takes_producer:
        _refuse_producer_options(options)
    retry_on = tuple(_exception_class("--retry-on", reference) for reference in options.retry_on)
    outage_on = tuple(_exception_class("--outage-on", reference) for reference in options.outage_on)
    retry = options.retry(retry_on or (Exception,), outage_on)
    lifespan = None if options.lifespan is None else Lifespan(options.lifespan, retry)
    if lifespan is not None and takes_state:
        handler = lifespan.bind(handler, is_coroutine)
    if uses_django:
        from flyq.worker import django_support

        handler = django_support.wrap_async(handler) if is_coroutine else django_support.wrap_plain(handler)
    application = Application(
        handler,
        is_coroutine,
        takes_producer,
        options.concurrency or (_TASKS if is_coroutine and not uses_django else _THREADS),
        retry,
        load_codec("--key-codec", options.key_codec),
        load_codec("--value-codec", options.value_codec),
        () if options.schedules is None else _schedules(options.schedules),
        load_output_codec("--output-key-codec", options.output_key_codec),
        load_output_codec("--output-value-codec", options.output_value_codec),
        lifespan,
    )
    RecordSerializer.of(
        application.output_key_codec, application.output_value_codec, options.target.schemas
    )  # validates
    # This comes last, because any of the imports may have set up Sentry.
    return application._replace(handler=with_own_sentry_scope(handler, is_coroutine))


def with_connection_settings(options: WorkerOptions) -> WorkerOptions:
    """Add Django's connection settings. With `--isolate`, this process imports only the settings module for them."""
    if options.launch is not None:
        return options._replace(target=apply_connection(options.target, options.launch.connection))
    if options.isolate and (module := os.environ.get("DJANGO_SETTINGS_MODULE")):
        sys.path.insert(0, os.getcwd())
        with importing(module):
            import_module(module)
    return options._replace(target=with_django_settings(options.target))


def load_failure_logger(options: WorkerOptions) -> FailureLogger | None:
    return None if options.launch is None else import_object("the failure logger", options.launch.failure_logger)


def _check_settings(expected: str) -> None:
    if (loaded := settings_source()) != expected:
        raise UsageError(
            f"a child process loaded the settings {loaded}, but the worker was started with {expected}; "
            "manage.py must choose the same settings when it runs again, for example with "
            'os.environ.setdefault("DJANGO_SETTINGS_MODULE", ...)'
        )


def _refuse_producer_options(options: WorkerOptions) -> None:
    for option, is_given in (
        ("--transactional-id", options.transactional_id is not None),
        ("--output-key-codec", options.output_key_codec is not None),
        ("--output-value-codec", options.output_value_codec is not None),
    ):
        if is_given:
            raise UsageError(f"{option} needs a handler of the form `handle(record, producer)`")


def _check_handler(options: WorkerOptions, handler: Any) -> tuple[bool, bool]:
    """Refuse a handler that would fail or skip every record. Return whether it gets `producer`, and `state`."""
    name = options.handler
    if not callable(handler) or inspect.isclass(handler):
        raise UsageError(f"{name} is not a function")
    if inspect.isgeneratorfunction(handler) or inspect.isasyncgenfunction(handler):
        raise UsageError(f"{name} is a generator function, so calling it would not run it; remove its `yield`")
    try:
        parameters = signature_of(handler).parameters
    except ValueError:  # some built-in functions have no signature
        return False, False
    takes_producer = "producer" in parameters and parameters["producer"].default is inspect.Parameter.empty
    takes_state = options.lifespan is not None and "state" in parameters
    try:
        check_parameters(name, partial(handler, state=None) if takes_state else handler, takes_producer=takes_producer)
    except UsageError as error:
        if "'state'" in error.message and not takes_state:
            raise UsageError(f"{error.message}; --lifespan supplies it") from None
        raise
    return takes_producer, takes_state


def _exception_class(option: str, reference: str) -> type[Exception]:
    found = import_object(option, f"builtins:{reference}" if reference.isidentifier() else reference)
    if not (isinstance(found, type) and issubclass(found, Exception)):
        raise UsageError(f"{option} {reference} is not an exception class")
    return found


def _schedules(reference: str) -> tuple[Schedule, ...]:
    found = import_object("--schedules", reference)
    if callable(found):
        with importing(reference):
            found = found()
    if not isinstance(found, list | tuple):
        raise UsageError(f"--schedules {reference} must be a list of flyq.Schedule, not {type(found).__name__}")
    by_topic(found)  # validates them
    return tuple(found)
