"""Keeps the writes of brokers in this process in flight after their append."""

import asyncio

from flyq.replica.partition import Partition


def delay_writes(monkeypatch, later):
    """Pass each write's result, or its future, through the coroutine function `later`."""
    produce = Partition.produce

    def delayed(*arguments, may_defer=False, pending=None):
        outcome = asyncio.ensure_future(later(produce(*arguments)))
        if pending is None:
            return outcome
        outcome.add_done_callback(lambda _: pending.complete(outcome.result()))
        return pending.result(outcome.get_loop())

    monkeypatch.setattr(Partition, "produce", delayed)
