"""What a `TransactionalWriter` does for every record that it sends."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, TypeAlias

from flyq.client.producer.appender import Appender
from flyq.client.producer.transactions.attempt import AttemptOutput, current_output
from flyq.client.producer.transactions.transaction import enclosing_transactions
from flyq.host import raw

if TYPE_CHECKING:
    from flyq.client.producer.batch import Delivery
    from flyq.client.producer.transactions.transaction import Transaction
    from flyq.client.serialization import Record

_Writer: TypeAlias = Any
"""A `TransactionalWriter`, whose module imports this one."""


def current_attempt(writer: _Writer) -> AttemptOutput | None:
    """Return the caller's handler attempt, if it belongs to a run with this producer."""
    attempt: AttemptOutput | None = raw.context_value(current_output)
    return attempt if attempt is not None and attempt.buffer is writer.buffer else None


def expect_send(writer: _Writer) -> list[None]:
    """Add a send to those that the caller's block must await. Return the list from which to remove it then."""
    transaction = writer.latest_transaction
    enclosing: tuple[Transaction, ...] = raw.context_value(enclosing_transactions)
    unstarted: list[None] = transaction._unstarted if transaction is not None and transaction in enclosing else []
    unstarted.append(None)
    return unstarted


def accepts_sends(writer: _Writer) -> bool:
    """Return whether a send of the caller would join the open transaction, so that it needs no further check."""
    transaction = writer.latest_transaction
    if transaction is None or transaction._phase != "open" or transaction._error is not None:
        return False
    enclosing: tuple[Transaction, ...] = raw.context_value(enclosing_transactions)
    for other in enclosing:
        if other is not transaction and other._owner is writer:
            return False
    return not writer._closing and writer.run is None


def start_send(writer: _Writer, record: Record) -> Any:
    """Return the coroutine of a send. Unlike an `async def`, this can notice that it is never awaited."""
    attempt: AttemptOutput | None = current_attempt(writer)
    if attempt is None:
        return writer._send_one(expect_send(writer), False, record)
    attempt.unstarted.append(None)
    return writer._buffer_one(attempt, record)


def append_at_once(writer: _Writer, record: Record) -> Delivery | None:
    """Append a serialized record to the open transaction. Return None if it must wait, or needs further checks."""
    inner = writer._writer
    appender: Appender | None = inner.send_appender
    if appender is None or not inner.owner.verified or not accepts_sends(writer):
        return None
    topic, value, key, headers, partition, timestamp = record
    try:
        return appender.send(topic, value, key, headers, partition, timestamp)
    except BaseException as error:
        assert writer.latest_transaction is not None
        writer.latest_transaction._send_failed(error)
        raise
