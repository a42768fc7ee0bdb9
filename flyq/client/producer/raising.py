"""The producer with `raise_errors`. Its records belong to the task that calls a method, not to the one that awaits it.

The two differ under `gather`, `wait_for` or `create_task`, whose task ends without a flush.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from functools import wraps
from typing import TYPE_CHECKING, Any

from flyq.client.producer.batch import Delivery
from flyq.client.producer.origins import Origin, current_origin, send_for
from flyq.client.producer.producer import Producer, marked_as_coroutine_function
from flyq.client.producer.writer import Writer
from flyq.client.serialization import Record
from flyq.host import accelerator
from flyq.records.type_variables import K, V

if TYPE_CHECKING or accelerator.ENABLED:
    from flyq.client.producer import _records


def _for_caller(name: str) -> Callable[..., Coroutine[Any, Any, Any]]:
    @wraps(getattr(Producer, name))
    def call(self: RaisingProducer[Any, Any], *args: Any, **kwargs: Any) -> Coroutine[Any, Any, Any]:
        method = getattr(super(RaisingProducer, self), name)  # a mock may have replaced it
        coroutine = send_for(current_origin(), method, *args, **kwargs)
        # For the warning about a coroutine that was never awaited.
        coroutine.__qualname__ = call.__qualname__  # type: ignore[attr-defined]
        return coroutine

    return marked_as_coroutine_function(call)


class RaisingProducer(Producer[K, V]):
    """A separate class, so that other producers avoid the extra call."""

    __slots__ = ("_owner", "_send_appender", "_serializer")  # for the compiled `send`
    _writer: Writer

    send = _for_caller("send")
    send_and_wait = _for_caller("send_and_wait")
    send_many = _for_caller("send_many")

    def _send_serialized(self, record: Record, origin: Origin) -> Coroutine[Any, Any, Delivery]:
        """The end of `Producer.send`, for the compiled `send`."""
        if (trace := self._tracing.start()) is not None:
            return trace.watch(self._writer.send(trace.add_to(record), origin))
        return self._writer.send(record, origin)


if accelerator.ENABLED and hasattr(_records, "caller_send"):  # otherwise `Writer` warns
    RaisingProducer.send = wraps(Producer.send)(_records.caller_send(RaisingProducer))
