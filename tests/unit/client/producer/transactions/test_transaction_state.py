"""What a transactional producer concludes from each sequence of responses, and how it numbers batches."""

from __future__ import annotations

import pytest

from flyq.client.producer.queues import PartitionQueue
from flyq.client.producer.sequences import Identity, TransactionSequencer
from flyq.client.producer.transactions.state import TransactionState
from flyq.model import errors as e
from flyq.records.header import TRANSACTIONAL, parse_header
from tests.support.clients.accumulator import Rig

OK = None
LOST = e.ConnectionLost()
FENCED = e.FencedProducer()
TIMEOUT = e.FencedProducer("", {"cause": "timeout"})
OPERATOR = e.FencedProducer("", {"cause": "operator"})
REFUSED = e.NotOwner()
OPPOSITE = e.InvalidTransactionState()
EXPIRED = e.UnknownTransactionalId()
REPLACED = e.BrokerUnreachable("", {"cluster_replaced": True})


@pytest.mark.parametrize(
    ("responses", "requests", "outcome", "fatal"),
    [
        ([OK], "commit", "committed", None),
        ([LOST, e.OutcomeUnknown(), e.TransactionNotReady(), OK], "commit commit commit commit", "committed", None),
        ([FENCED], "commit", "aborted", e.FencedProducer),
        ([e.TransactionNotReady(), FENCED], "commit commit", "aborted", e.FencedProducer),
        ([LOST, FENCED], "commit commit", "unknown", e.OutcomeUnknown),
        ([LOST, EXPIRED], "commit commit", "unknown", e.OutcomeUnknown),
        ([LOST, REPLACED], "commit commit", "unknown", e.OutcomeUnknown),
        ([LOST, OPERATOR], "commit commit", "aborted", e.FencedProducer),
        ([LOST, TIMEOUT, OK], "commit commit init", "aborted", None),
        ([TIMEOUT, FENCED], "commit init", "aborted", e.FencedProducer),
        ([EXPIRED, OK], "commit init", "aborted", None),
        ([REFUSED, LOST, OK], "commit abort abort", "aborted", None),
        ([e.UnknownTopicId(), OK], "commit abort", "aborted", None),
        ([LOST, REFUSED, OK], "commit commit abort", "aborted", None),
        ([LOST, REFUSED, OPPOSITE, OK], "commit commit abort commit", "committed", None),
        ([LOST, REFUSED, OPPOSITE, REFUSED], "commit commit abort commit", "unknown", e.OutcomeUnknown),
        ([LOST, e.NotAuthorized(), e.NotAuthorized()], "commit commit abort", "unknown", e.OutcomeUnknown),
        ([LOST, FENCED], "abort abort", "aborted", e.FencedProducer),
        ([OPPOSITE, OK], "abort init", "aborted", None),
    ],
)
def test_the_outcome_is_only_what_the_responses_prove(
    responses: list[e.FlyqError | None], requests: str, outcome: str, fatal: type[e.FlyqError] | None
) -> None:
    state = TransactionState("p")
    state.succeeded(Identity(7, 0))
    state.end(commit=requests.startswith("commit"))
    for request, response in zip(requests.split(), responses, strict=True):
        assert state.request == request and state.outcome in (None, outcome)
        if response is None:
            state.succeeded(Identity(7, 1))
        else:
            state.failed(response)
    assert (state.request, state.outcome, state.fatal and type(state.fatal)) == (None, outcome, fatal)


def test_a_refused_init_can_be_repeated_later() -> None:
    state = TransactionState("p")
    assert not state.failed(e.NotAuthorized())
    assert (state.request, state.fatal) == ("init", None)


def transactional_rig() -> tuple[Rig, TransactionSequencer]:
    sequencer = TransactionSequencer()
    sequencer.begin(Identity(7, 0))
    return Rig(sequencer=sequencer), sequencer


def test_sequences_restart_only_with_a_new_transaction() -> None:
    rig, sequencer = transactional_rig()
    (batch,) = rig.put(b"a")
    assert not sequencer.has_numbered and rig.take() == [(7, 0, 0)]
    assert batch.sealed is not None and parse_header(batch.sealed).attributes & TRANSACTIONAL
    rig.acc.succeeded(rig.queue, 0)
    sequencer.require_new_producer_id()  # the topic's queues were evicted
    rig.queue = rig.topic.queues[0] = PartitionQueue(rig.topic, 0)
    rig.put(b"b")
    assert not rig.acc.lacks_identity and rig.take() == [(7, 0, 1)]
    rig.acc.succeeded(rig.queue, 1)
    sequencer.begin(Identity(7, 1))
    rig.put(b"c")
    assert rig.take() == [(7, 1, 0)] and sequencer.release() is None


@pytest.mark.parametrize("error", [e.OutOfOrderSequence(), e.UnknownProducer(), FENCED], ids=repr)
def test_a_rejected_sequence_fails_its_batch_instead_of_raising_the_epoch(error: e.FlyqError) -> None:
    rig, _ = transactional_rig()
    batches = rig.put(b"a")
    rig.take()
    assert rig.fail(error) == batches and type(batches[0].error) is type(error)
    assert not rig.acc.lacks_identity


def test_nothing_follows_a_batch_with_an_unknown_outcome() -> None:
    rig, _ = transactional_rig()
    rig.put(b"a")
    rig.take()
    rig.fail(e.StorageFailed(), unknown=True)
    rig.put(b"b")
    assert rig.acc.ready(5.0) == [] and not rig.acc.lacks_identity
