"""Admin operations on transactions."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TypeAlias

import msgspec

from flyq.client.admin.executor import RequestExecutor
from flyq.client.cluster.connection import Connection
from flyq.client.cluster.leaders import LeaderRef, raise_first_error, request_leaders
from flyq.client.settings import id_bytes
from flyq.model.errors import FlyqError, InvalidRequest, UsageError, error_from_code
from flyq.model.ids import TopicPartition
from flyq.model.limits import MAX_TRANSACTIONAL_ID
from flyq.model.messages import transaction as t
from flyq.model.messages.core import PartitionRef
from flyq.protocol import apis

TransactionalIdName: TypeAlias = str | bytes
_IDS_PER_REQUEST = 128
"""A number of transactional ids that fits in one request, even if all have the maximum length."""


class TransactionAdmin:
    def __init__(self, executor: RequestExecutor) -> None:
        self._executor = executor
        self._cluster = executor.cluster

    async def list_transactions(self, active_only: bool) -> list[t.TransactionInfo]:
        infos: list[t.TransactionInfo] = []
        while True:
            after = infos[-1].transactional_id if infos else b""
            request = t.DescribeTransactionsRequest(after=after, active_only=active_only)
            page = await self._executor.read(apis.DESCRIBE_TRANSACTIONS, request)
            infos += page.transactions
            if not page.more:
                return infos

    async def describe_transactions(
        self, transactional_ids: Iterable[TransactionalIdName], raise_errors: bool
    ) -> dict[bytes, t.TransactionInfo]:
        names = list(dict.fromkeys(map(checked_id, transactional_ids)))
        infos: list[t.TransactionInfo] = []
        while chunk := names[len(infos) : len(infos) + _IDS_PER_REQUEST]:
            response = await self._executor.read(apis.DESCRIBE_TRANSACTIONS, t.DescribeTransactionsRequest(chunk))
            first, *others = response.transactions
            infos.append(first)
            for info in others:
                if info.error == InvalidRequest.code:  # the response was full, so the next request starts here
                    break
                infos.append(info)
        for info in infos:
            if info.error and raise_errors:
                raise error_from_code(info.error, info.message, info.details)
        return dict(zip(names, infos, strict=True))

    async def abort_transaction(
        self, transactional_id: TransactionalIdName, producer_id: int | None, epoch: int | None, timeout_ms: int
    ) -> None:
        request = t.AbortTransactionRequest(checked_id(transactional_id), timeout_ms=timeout_ms)
        if producer_id is not None and epoch is not None:
            request = msgspec.structs.replace(request, producer_id=producer_id, producer_epoch=epoch)
        elif producer_id is not None or epoch is not None:
            raise UsageError("pass both producer_id and producer_epoch, or neither")
        await self._executor.write(apis.ABORT_TRANSACTION, request, timeout_ms)

    async def describe_producers(
        self, partitions: Iterable[TopicPartition], timeout_seconds: float | None, raise_errors: bool
    ) -> dict[TopicPartition, list[t.ProducerInfo]]:
        async def query(connection: Connection, refs: list[LeaderRef]) -> list[t.PartitionProducers]:
            request = t.DescribeProducersRequest([PartitionRef(ref.topic_id, ref.tp.partition) for ref in refs])
            response, _ = await self._cluster.request(
                connection, apis.DESCRIBE_PRODUCERS, request, t.DescribeProducersResponse
            )
            results = response.partitions
            # A response holds a limited number of producers. Ask again for the partitions that did not fit.
            refused = [position for position, result in enumerate(results) if result.error == InvalidRequest.code]
            if 0 < len(refused) < len(refs):
                repeated = await query(connection, [refs[position] for position in refused])
                for position, result in zip(refused, repeated, strict=True):
                    results[position] = result
            return results

        results = await request_leaders(self._cluster, partitions, query, timeout=timeout_seconds)
        if raise_errors:
            raise_first_error(results)
        return {tp: result.producers for tp, result in results.items() if not isinstance(result, FlyqError)}


def checked_id(transactional_id: TransactionalIdName) -> bytes:
    """Return a transactional id as bytes. Raises `UsageError` for an invalid type or length."""
    name = id_bytes("a transactional ID", transactional_id)
    if not 1 <= len(name) <= MAX_TRANSACTIONAL_ID:
        raise UsageError(f"a transactional ID must have 1 to {MAX_TRANSACTIONAL_ID} bytes, not {len(name)}")
    return name
