"""The program of each child of `flyq worker --isolate`. Its argument holds the descriptors of its sockets."""

from __future__ import annotations

import asyncio
import signal
import sys
from contextlib import ExitStack, closing, suppress
from functools import cache

from flyq.client import tracing
from flyq.client.handler_batches import BatchDeserializer
from flyq.client.handlers.isolation.child import Channel, ChildOutput, ChildServer
from flyq.client.serialization import RecordDeserializer, RecordSerializer, wait_in_own_loop
from flyq.client.tracing.attempts import AttemptSpans
from flyq.host.concurrency.threads import new_event_loop
from flyq.host.console.hangup import treat_hangup_as_sigterm
from flyq.host.console.signals import SignalHandler
from flyq.host.console.standard_streams import configure_output_encoding, write_lines_at_once
from flyq.model.errors import FlyqError
from flyq.worker.application import Application, load_application, load_failure_logger
from flyq.worker.options import WorkerOptions, log


def main(descriptors: str) -> None:
    with closing(Channel(descriptors)) as channel, suppress(EOFError, ConnectionError):
        try:
            _serve(channel)
        except FlyqError as error:  # from the end of the lifespan, when the parent no longer listens
            log.error("%s", error.message)


def _serve(channel: Channel) -> None:
    # systemd signals every process of a service, but the parent decides how long a handler may continue.
    for number in (signal.SIGTERM, signal.SIGINT):
        SignalHandler(number, lambda: None)
    treat_hangup_as_sigterm()
    configure_output_encoding()
    write_lines_at_once()
    options: WorkerOptions = channel.receive()
    with ExitStack() as stack:
        # One loop serves all calls, because connection pools belong to their loop.
        runner = stack.enter_context(closing(asyncio.Runner(loop_factory=new_event_loop)))
        try:
            application = load_application(options)
            if options.launch is not None:
                options.launch.set_up_child()
            server = _new_server(channel, runner, options, application)
            options.configure_logging()
            if application.lifespan is not None:
                stack.enter_context(application.lifespan.entered(runner.get_loop(), server.retire))
                options.configure_logging()  # it may have disabled the loggers
        except FlyqError as error:
            channel.send(error)
            return
        server.serve(application.schedules)


def _new_server(
    channel: Channel, runner: asyncio.Runner, options: WorkerOptions, application: Application
) -> ChildServer:
    assert application.handler is not None
    access = cache(options.target.schemas)
    serializer = RecordSerializer.of(
        application.output_key_codec, application.output_value_codec, access, wait_in_own_loop
    )
    output = ChildOutput(serializer, options.transactional_id is not None) if application.takes_producer else None
    deserializer = RecordDeserializer.of(application.key_codec, application.value_codec, access)
    if options.batching is not None:
        deserializer = BatchDeserializer(deserializer)
    log_failure = load_failure_logger(options)
    spans = AttemptSpans(tracing.active(), options.group, options.target.settings.client_id)
    return ChildServer(
        channel, runner, application.handler, output, deserializer, application.retry, spans, log_failure
    )


if __name__ == "__main__":
    main(sys.argv.pop())
