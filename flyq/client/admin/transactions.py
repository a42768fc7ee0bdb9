"""Admin operations on transactions."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import timedelta
from typing import TypeAlias

import msgspec

from flyq.client.admin.base import BaseAdmin
from flyq.client.arguments import checked_methods, to_ms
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


@checked_methods
class TransactionAdmin(BaseAdmin):
    async def list_transactions(self, *, active_only: bool = False) -> list[t.TransactionInfo]:
        """List the transactional IDs that the caller may describe.

        Args:
            active_only: Omit IDs that have no open transaction and await no marker.

        Returns:
            The state of each ID, ordered by ID.

        Raises:
            NotAvailable: The cluster has no controller.
        """
        infos: list[t.TransactionInfo] = []
        while True:
            after = infos[-1].transactional_id if infos else b""
            request = t.DescribeTransactionsRequest(after=after, active_only=active_only)
            page = await self._executor.read(apis.DESCRIBE_TRANSACTIONS, request)
            infos += page.transactions
            if not page.more:
                return infos

    async def describe_transactions(
        self, transactional_ids: Iterable[TransactionalIdName], *, raise_errors: bool = True
    ) -> dict[bytes, t.TransactionInfo]:
        """Describe transactional IDs.

        Args:
            transactional_ids: The IDs.
            raise_errors: If false, report errors in the result instead of raising the first.

        Returns:
            The state, producer, age, partitions and groups by ID.

        Raises:
            UnknownTransactionalId: An ID does not exist or has expired.
            NotAvailable: The cluster has no controller.
        """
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
        self,
        transactional_id: TransactionalIdName,
        *,
        producer_id: int | None = None,
        producer_epoch: int | None = None,
        timeout_ms: int | timedelta = 30_000,
    ) -> None:
        """Abort an open transaction and fence its producer. Consumers continue once the markers are written.

        Args:
            transactional_id: The ID.
            producer_id: With `producer_epoch`, abort only if these values from a description are still current.
            producer_epoch: See `producer_id`.
            timeout_ms: How long the broker may take, in milliseconds.

        Raises:
            UnknownTransactionalId: The ID does not exist, or `producer_id` does not belong to it.
            InvalidTransactionState: No transaction is open.
            FencedProducer: The given epoch is no longer current.
            OutcomeUnknown: The abort was not confirmed in time.
            UsageError: Only one of `producer_id` and `producer_epoch` is given.
        """
        timeout_ms = to_ms(timeout_ms)
        request = t.AbortTransactionRequest(checked_id(transactional_id), timeout_ms=timeout_ms)
        if producer_id is not None and producer_epoch is not None:
            request = msgspec.structs.replace(request, producer_id=producer_id, producer_epoch=producer_epoch)
        elif producer_id is not None or producer_epoch is not None:
            raise UsageError("pass both producer_id and producer_epoch, or neither")
        await self._executor.write(apis.ABORT_TRANSACTION, request, timeout_ms)

    async def describe_producers(
        self,
        partitions: Iterable[TopicPartition],
        *,
        timeout_ms: int | timedelta | None = None,
        raise_errors: bool = True,
    ) -> dict[TopicPartition, list[t.ProducerInfo]]:
        """List the idempotent and transactional producers of partitions.

        Args:
            partitions: The partitions.
            timeout_ms: How long to wait for their leaders, in milliseconds. The default is `request_timeout_ms`.
            raise_errors: If false, omit partitions that could not be described.

        Returns:
            The producers by partition. Consumers wait at the lowest `transaction_start_offset` that is not -1.

        Raises:
            UnknownTopic: A topic does not exist.
            UnknownPartition: A partition does not exist.
        """
        timeout_seconds = None if timeout_ms is None else to_ms(timeout_ms) / 1000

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
