"""The child's side of a `ChildPool`: makes one call at a time, in the main thread."""

from __future__ import annotations

import asyncio
import inspect
import os
import pickle
import socket
import threading
from collections.abc import Callable, Mapping
from contextlib import closing, nullcontext
from contextvars import copy_context
from datetime import datetime
from functools import partial
from numbers import Integral
from typing import Any, NamedTuple

from flyq.client import tracing
from flyq.client.coroutines import run_returned
from flyq.client.events import log
from flyq.client.handlers.call import Call, current_call
from flyq.client.handlers.callers import exit_fork
from flyq.client.handlers.failure import Failed, Failure, FailureLogger, after_return, assess
from flyq.client.handlers.frameworks.contexts import run_in_copy
from flyq.client.handlers.isolation.child_messages import LENGTH_BYTES, Finished, Ready, frame
from flyq.client.handlers.output.remote_producer import AsyncRemoteProducer, RemoteProducer, Request
from flyq.client.handlers.output.sends import TrackedSends
from flyq.client.handlers.signature import is_async
from flyq.client.output_gate import NOT_FINISHED, OutputGate
from flyq.client.producer.failures.misuse import stop_current_run
from flyq.client.records import ConsumerRecord
from flyq.client.retry import Retry
from flyq.client.serialization import RecordDeserializer, RecordSerializer
from flyq.client.tracing.attempts import AttemptSpans
from flyq.host.concurrency.threads import new_event_loop
from flyq.host.console.standard_streams import flush_standard_streams
from flyq.model.errors import ClientForked, FlyqError, InvalidRecord, UsageError
from flyq.records.builder import check_timestamp
from flyq.records.message import Message


class Channel:
    """The connection to the parent. `descriptors` is the argument that `ChildPool` adds to its command."""

    def __init__(self, descriptors: str) -> None:
        self._socket, self._starts = (socket.socket(fileno=int(each)) for each in descriptors.split(","))
        self._socket.set_inheritable(False)
        self._starts.set_inheritable(False)
        self._incoming = self._socket.makefile("rb")
        self.pid = os.getpid()
        self.is_intact = True
        """False if an exception, such as that of a signal handler, has interrupted an exchange."""

    def send(self, message: object) -> None:
        self._socket.sendall(frame(message))

    def receive(self) -> Any:
        """Raises `EOFError` once the parent has closed the connection."""
        return pickle.loads(self._incoming.read(int.from_bytes(self._incoming.read(LENGTH_BYTES))))  # noqa: S301

    def receive_call(self) -> Any:
        """Like `receive`, but report the start first, because a record can be too large for this process."""
        if self._incoming.peek(1):
            self._starts.send(b"s")
        return self.receive()

    def exchange(self, message: object) -> Any:
        if not self.is_intact:
            raise UsageError("an earlier call of this producer was interrupted")
        self.is_intact = False
        self.send(message)
        response = self.receive()
        self.is_intact = True
        return response

    def close(self) -> None:
        self._incoming.close()
        self._socket.close()
        self._starts.close()


class ChildOutput(NamedTuple):
    """How a handler's `producer` sends. The child serializes, because the parent has not imported the codecs."""

    serializer: RecordSerializer | None
    is_exactly_once: bool


class ChildServer:
    """`output` is None if the handler takes no `producer`."""

    def __init__(
        self,
        channel: Channel,
        runner: asyncio.Runner,
        handler: Callable[..., Any],
        output: ChildOutput | None,
        deserializer: RecordDeserializer | None,
        retry: Retry,
        spans: AttemptSpans,
        log_failure: FailureLogger | None,
    ) -> None:
        self._channel = channel
        self._handler = handler
        self._is_async = is_async(handler)
        self._output = output
        self._deserializer = deserializer
        self._retry = retry
        self._spans = spans
        self._log_failure = log_failure
        self._runner = runner
        self._is_retired = False
        self._gate = OutputGate(NOT_FINISHED)
        self._gate.is_closing = True  # each check follows the end of a call, and counts towards its time limit

    def retire(self) -> None:
        """Have this process replaced after the call in progress."""
        self._is_retired = True

    def serve(self, extra: object = None) -> None:
        """Make calls until the parent closes the connection, which raises `EOFError` or `ConnectionError`."""
        channel = self._channel
        retry_on = _known_to_parent(self._retry.on)
        outage_on = _known_to_parent(self._retry.outage_on)
        channel.send(Ready(self._output is not None, retry_on, outage_on, extra))
        while channel.is_intact and not self._is_retired:
            record, work = channel.receive_call()
            failure = self._logged(record, work) if isinstance(work, Failure) else self._process(record, work)
            lost_output = None if isinstance(work, Failure) else self._check_output()
            flush_standard_streams()  # the next call may end with a kill
            portable = failure and failure._replace(error=None, log_scope=nullcontext)
            channel.send(Finished(portable, channel.is_intact and not self._is_retired, lost_output))

    def _check_output(self) -> FlyqError | None:
        """Wait for the sends of this process's own producers, which the parent's gate cannot see."""
        if not self._gate.needs_check:
            return None
        if not self._channel.is_intact:  # the handler must not resume, so its event loop stays stopped
            with closing(new_event_loop()) as loop:
                return loop.run_until_complete(self._gate.check())
        return self._runner.get_loop().run_until_complete(self._gate.check())

    def _process(self, record: ConsumerRecord, number: int) -> Failure | None:
        with self._spans.process(record, number):
            call = Call(record, number, self._retry.attempts)
            failure: Failure | None = run_in_copy(copy_context(), partial(self._attempt, call))
            if failure is None or failure.is_pending:
                return failure
            self._spans.failed(record, failure.error, failure.summary)
            may_run_again = failure.is_retriable or failure.postpone_ms is not None
            return failure if may_run_again else self._logged(record, failure)

    def _logged(self, record: ConsumerRecord, failure: Failure) -> Failure:
        if self._log_failure is None:
            return failure
        try:
            with failure.log_scope():
                self._log_failure(record, failure)
        except Exception:
            log.warning("a logging handler of the application failed", exc_info=True)
        return failure._replace(is_logged=True)

    def _attempt(self, call: Call) -> Failure | None:
        current_call.set(call)
        stop_current_run.set(call.lose_output)
        producer = None if self._output is None else _ChildProducer(self._channel, self._output, call)
        try:
            self._call(call, producer)
            if os.getpid() != self._channel.pid:
                exit_fork(None)
            if producer is not None:
                producer.after_return()
            if call.lost_output is not None:
                raise call.lost_output
        except BaseException as error:
            if os.getpid() != self._channel.pid:
                exit_fork(error)
            return assess(error, call, self._retry)
        finally:
            if producer is not None:
                producer.end()
        return None

    def _call(self, call: Call, producer: RemoteProducer | None) -> None:
        record = call.record if self._deserializer is None else self._deserializer.deserialize(call.record)
        # The parent confirms the deliveries. Only this process can notice a missing `await`.
        sends = TrackedSends(AsyncRemoteProducer(producer), False) if producer and self._is_async else None
        if producer is None:
            result = self._handler(record)
        else:
            result = self._handler(record, producer=producer if sends is None else sends.producer)
        if result is not None and inspect.isawaitable(result):
            loop = self._runner.get_loop()
            task = loop.create_task(self._complete(result, sends))
            try:
                error = loop.run_until_complete(task)
            finally:
                # Another task may have stopped the loop. The handler must not resume during the next call.
                self._channel.is_intact &= task.done()
            if error is not None:
                raise error

    async def _complete(self, result: Any, sends: TrackedSends | None) -> BaseException | None:
        raised = None
        try:
            await run_returned(await result)
            if sends is not None and os.getpid() == self._channel.pid:
                await asyncio.sleep(0)  # starts the tasks that the handler has created
                await self._finish_sends(sends)
        except BaseException as error:
            raised = error
        if os.getpid() != self._channel.pid:
            exit_fork(raised)
        return raised

    async def _finish_sends(self, sends: TrackedSends) -> None:
        try:
            await sends.finish_calls()
        except Exception as error:
            call = current_call.get()
            assert call is not None
            raise Failed(after_return(assess(error, call, self._retry))) from None


class _ChildProducer(RemoteProducer):
    def __init__(self, channel: Channel, output: ChildOutput, call: Call) -> None:
        super().__init__(self._exchange)
        self._channel = channel
        self._output = output
        self._call = call
        self._lock = threading.Lock()
        self._has_ended = False

    def end(self) -> None:
        with self._lock:
            self._has_ended = True

    def _exchange(self, request: Request) -> Any:
        if os.getpid() != self._channel.pid:
            raise ClientForked("a fork cannot use its handler's producer; return the records to the handler")
        with self._lock:
            if self._has_ended:
                raise UsageError("the handler's attempt has ended, so its producer sends no more records")
            result, error = self._channel.exchange(request)
        if error is not None:
            raise error
        return result

    def _send(self, method: str, topic: str, value: Any, options: dict[str, Any]) -> Any:
        if (serializer := self._output.serializer) is not None:
            value = (
                serializer.serialize_many(topic, value)
                if method == "send_many"
                else self._serialize(topic, value, options)
            )
        topic, value, options = _builtin((topic, value, options))
        if (tracer := tracing.active()) is None:
            return super()._send(method, topic, value, options)
        if method == "send_many":
            value, span = tracer.start_send_many(topic, value)
        else:
            options["headers"], span = tracer.start_send(topic, options.get("headers"))
        try:
            result = super()._send(method, topic, value, options)
        except BaseException as error:
            span.end(error)
            raise
        span.end()
        return result

    def _serialize(self, topic: str, value: Any, options: dict[str, Any]) -> Any:
        """Return the value's bytes, and replace the key in `options` with its bytes."""
        serializer = self._output.serializer
        assert serializer is not None
        try:
            options["key"] = serializer.key(topic, options.get("key"))
            return serializer.value(topic, value)
        except InvalidRecord as error:
            if self._output.is_exactly_once:  # the attempt fails even if the handler catches this
                self._call.lose_output(error)
            raise


def _known_to_parent(classes: tuple[type[Exception], ...]) -> tuple[type[Exception], ...]:
    return tuple(kind for kind in classes if kind.__module__ in ("builtins", UsageError.__module__))


def _builtin(value: Any) -> Any:
    """Convert a send's arguments, such as an enum that names a topic, so that the parent need not import a class."""
    if value is None or type(value) in (bytes, str, int, float, bool):
        return value
    if isinstance(value, InvalidRecord):  # stands for a record of `send_many` whose serializer failed
        return InvalidRecord(value.message)
    if isinstance(value, str):
        return str.__str__(value)
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)
    if isinstance(value, Integral | datetime):
        return check_timestamp(value) if isinstance(value, datetime) else int(value)
    if isinstance(value, Message):
        return Message(*_builtin((value.value, value.key, value.headers, value.timestamp)))
    if isinstance(value, Mapping):
        return dict(map(_builtin, value.items()))
    if isinstance(value, tuple | list):
        return (tuple if isinstance(value, tuple) else list)(map(_builtin, value))
    raise InvalidRecord(f"a handler's producer sends bytes, not {type(value).__name__}")
