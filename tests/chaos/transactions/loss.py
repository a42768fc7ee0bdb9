"""What a deliberate loss of data may and may not do to transactions (T11)."""

from __future__ import annotations

import asyncio
import contextlib

import flyq
from flyq.model.errors import TransactionAborted
from tests.chaos.context import RECOVERY_SECONDS

_TIMEOUT_MS = 600_000
"""So long that only the recovery can abort the transaction, but within every limit in `BROKER_CHOICES`."""


class _Abort(Exception):
    pass


@contextlib.asynccontextmanager
async def across_loss(context, step, tps, lost):
    """Hold a transaction open on `tps` while the block wipes the `lost` ones.

    It must abort. An earlier committed transaction is lost with those partitions and stays in the others, an aborted
    one stays hidden, and the producer and readers continue.
    """
    async with (
        flyq.connect(context.cluster.bootstrap, client_id="loss") as client,
        client.producer(transactional_id=tps[0].topic, transaction_timeout_ms=_TIMEOUT_MS) as producer,
    ):

        async def write(value):
            await asyncio.gather(*(producer.send_and_wait(tp.topic, value, key=b"t", partition=tp[1]) for tp in tps))

        async with producer.transaction():
            await write(b"committed")
        with contextlib.suppress(_Abort):
            async with producer.transaction():
                await write(b"aborted")
                raise _Abort
        with contextlib.suppress(TransactionAborted):
            async with producer.transaction():
                await write(b"open")
                yield
            context.violation(f"{step}: a transaction committed after some of its records were lost")
        async with producer.transaction():
            await write(b"later")
        for tp in tps:
            expected = [b"later"] if tp in lost else [b"committed", b"later"]
            if (found := await _read_until(client, tp, b"later")) != expected:
                context.violation(f"{step}: {tp} has the transactions {found}, not {expected}")


async def _read_until(client, tp, last):
    """Return the values of the transactions' records, up to `last` or as far as the reader gets."""
    found = []
    with contextlib.suppress(TimeoutError):
        async with (
            asyncio.timeout(RECOVERY_SECONDS),
            client.consumer(partitions=[tp], auto_offset_reset="earliest") as consumer,
        ):
            async for record in consumer:
                if record.key == b"t":
                    found.append(record.value)
                if record.value == last:
                    break
    return found
