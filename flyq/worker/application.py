"""Imports the handler, codecs, schedules and exception classes that the command line names."""

from __future__ import annotations

import inspect
import os
import sys
from collections.abc import Callable
from importlib import import_module
from typing import Any, NamedTuple

from flyq.client.handlers.failure import FailureLogger
from flyq.client.handlers.signature import check_parameters, is_async, refuse_generator, signature_of
from flyq.client.periodic.schedule import Schedule, by_topic
from flyq.client.retry import Retry
from flyq.client.serialization import Deserializer
from flyq.model.errors import UsageError
from flyq.program.django_settings import apply_connection, settings_source, with_django_settings
from flyq.worker.importing import import_object, importing, load_codec, prepare_imports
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


def load_application(options: WorkerOptions) -> Application:
    """Import the application. Call this outside an event loop, because modules may block. Raises `FlyqError`."""
    uses_django = prepare_imports(None if options.launch is None else options.launch.sys_path)
    if options.launch is not None:
        _check_settings(options.launch.settings_source)
    handler = import_object("HANDLER", options.handler)
    takes_producer = _check_handler(options.handler, handler)
    is_coroutine = is_async(handler)
    handler = refuse_generator(handler)  # before further wrappers hide a decorated one
    if options.transactional_id is not None and not takes_producer:
        raise UsageError("--transactional-id needs a handler of the form `handle(record, producer)`")
    if options.confirm == "commit" and not takes_producer:
        raise UsageError("--confirm commit needs a handler of the form `handle(record, producer)`")
    if uses_django:
        from flyq.worker import django_support

        handler = django_support.wrap_async(handler) if is_coroutine else django_support.wrap_plain(handler)
    application = Application(
        handler,
        is_coroutine,
        takes_producer,
        options.concurrency or (_TASKS if is_coroutine and not uses_django else _THREADS),
        options.retry(tuple(map(_exception_class, options.retry_on)) or (Exception,)),
        load_codec("--key-codec", options.key_codec),
        load_codec("--value-codec", options.value_codec),
        () if options.schedules is None else _schedules(options.schedules),
    )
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


def _check_handler(name: str, handler: Any) -> bool:
    """Refuse a handler that would fail or skip every record. Return whether it needs a `producer` argument."""
    if not callable(handler) or inspect.isclass(handler):
        raise UsageError(f"{name} is not a function")
    if inspect.isgeneratorfunction(handler) or inspect.isasyncgenfunction(handler):
        raise UsageError(f"{name} is a generator function, so calling it would not run it; remove its `yield`")
    try:
        producer = signature_of(handler).parameters.get("producer")
    except ValueError:  # some built-in functions have no signature
        return False
    takes_producer = producer is not None and producer.default is producer.empty
    check_parameters(name, handler, takes_producer=takes_producer)
    return takes_producer


def _exception_class(reference: str) -> type[Exception]:
    found = import_object("--retry-on", f"builtins:{reference}" if reference.isidentifier() else reference)
    if not (isinstance(found, type) and issubclass(found, Exception)):
        raise UsageError(f"--retry-on {reference} is not an exception class")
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
