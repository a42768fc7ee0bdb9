"""Keeps the writes of brokers in this process in flight after their append."""

import asyncio

from flyq.replica.partition import Partition


def delay_writes(monkeypatch, later):
    """Pass each write's result, or its future, through the coroutine function `later`."""
    produce = Partition.produce

    def delayed(*arguments, may_defer=False, receiver=None):
        outcome = asyncio.ensure_future(later(produce(*arguments)))
        if receiver is None:
            return outcome
        outcome.add_done_callback(lambda _: receiver.complete(outcome.result()))
        return None

    monkeypatch.setattr(Partition, "produce", delayed)
