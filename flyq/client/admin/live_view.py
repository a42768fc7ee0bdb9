"""A look at all brokers, side by side, that does not depend on any one of them: what each says of itself, and the logs
of partitions as their leaders have them."""

from __future__ import annotations

from collections.abc import Iterable

from flyq.client.admin.cluster import ClusterAdmin
from flyq.client.cluster.connection import Connection
from flyq.model.errors import FlyqError
from flyq.model.limits import MAX_PARTITIONS_PER_REQUEST
from flyq.model.messages import core as m
from flyq.model.messages.cluster import PartitionDescription
from flyq.protocol import apis

_PER_REQUEST = min(1_000, MAX_PARTITIONS_PER_REQUEST)


class LiveView(ClusterAdmin):
    """Made from `client.admin` by `of`."""

    @classmethod
    def of(cls, admin: ClusterAdmin) -> LiveView:
        """Of the same cluster."""
        return cls(admin._cluster)

    async def health(self) -> dict[int, list[str] | FlyqError]:
        """Why each broker needs attention (nothing = healthy), or why it does not answer."""

        async def ask(connection: Connection) -> list[str]:
            answer, _ = await self._cluster.request(
                connection, apis.DESCRIBE_LOGS, m.DescribeLogsRequest([]), m.DescribeLogsResponse, timeout=self._aside
            )
            return answer.health

        return await self.ask_brokers(ask)

    async def leader_logs(
        self, states: Iterable[PartitionDescription], *, silent: frozenset[int] = frozenset()
    ) -> dict[tuple[int, int], m.LogInfo]:
        """By topic id and partition. Brokers of `silent` are not asked; who does not answer is left out."""
        led: dict[int, list[m.PartitionRef]] = {}
        for state in states:
            if state.leader is not None and state.leader not in silent:
                led.setdefault(state.leader, []).append(m.PartitionRef(state.topic_id, state.partition))

        async def ask(connection: Connection) -> list[m.LogInfo]:
            found: list[m.LogInfo] = []
            wanted = led[connection.hello.broker_id]
            for at in range(0, len(wanted), _PER_REQUEST):
                request = m.DescribeLogsRequest(partitions=wanted[at : at + _PER_REQUEST])
                answer, _ = await self._cluster.request(
                    connection, apis.DESCRIBE_LOGS, request, m.DescribeLogsResponse, timeout=self._aside
                )
                found += answer.partitions
            return found

        logs: dict[tuple[int, int], m.LogInfo] = {}
        for answer in (await self.ask_brokers(ask, list(led))).values():
            if not isinstance(answer, FlyqError):
                logs.update(((log.topic_id, log.partition), log) for log in answer if not log.error)
        return logs
