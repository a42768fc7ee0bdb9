"""The fast paths of a transactional producer accept a record only if it may join the open transaction."""

from contextvars import Context
from types import SimpleNamespace

import pytest

from flyq.client.producer.transactions.transaction import enclosing_transactions
from flyq.client.producer.transactions.writer import TransactionalWriter
from flyq.model.errors import NotLeader


def writer_with(phase="open", error=None, **state):
    writer = SimpleNamespace(_closing=False, run=None)
    writer.latest_transaction = SimpleNamespace(_owner=writer, _phase=phase, _error=error)
    vars(writer).update(state)
    return writer


def accepts(writer, *enclosing):
    context = Context()
    context.run(enclosing_transactions.set, enclosing)
    return context.run(TransactionalWriter.accepts_sends, writer)


@pytest.mark.parametrize(
    "state",
    [{"latest_transaction": None}, {"phase": "ended"}, {"error": NotLeader()}, {"_closing": True}, {"run": "a run"}],
    ids=str,
)
def test_no_send_is_accepted_without_a_usable_transaction(state):
    assert not accepts(writer_with(**state))


def test_a_caller_from_an_earlier_transaction_of_the_same_producer_is_not_accepted():
    writer = writer_with()
    assert accepts(writer)
    assert accepts(writer, writer_with().latest_transaction, writer.latest_transaction)
    assert not accepts(writer, SimpleNamespace(_owner=writer))
