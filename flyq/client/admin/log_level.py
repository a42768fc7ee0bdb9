"""Admin operations on the brokers' log level. Each broker has its own, so each is asked directly."""

from __future__ import annotations

from collections.abc import Iterable

from flyq.client.admin.executor import RequestExecutor
from flyq.client.cluster.connection import Connection
from flyq.model.errors import FlyqError, UnknownBroker
from flyq.model.messages import log_level as ll
from flyq.protocol import apis
from flyq.protocol.apis import Api, Q, R


class LogLevelAdmin:
    def __init__(self, executor: RequestExecutor) -> None:
        self._executor = executor

    async def describe(self, brokers: Iterable[int] | None, *, raise_errors: bool) -> dict[int, str | FlyqError]:
        results = await self._ask(brokers, apis.DESCRIBE_LOG_LEVEL, ll.DescribeLogLevelRequest(), raise_errors)
        return {broker: found if isinstance(found, FlyqError) else found.level for broker, found in results.items()}

    async def alter(
        self, brokers: Iterable[int] | None, request: ll.AlterLogLevelRequest, *, raise_errors: bool
    ) -> dict[int, str | FlyqError]:
        results = await self._ask(brokers, apis.ALTER_LOG_LEVEL, request, raise_errors)
        return {broker: found if isinstance(found, FlyqError) else found.previous for broker, found in results.items()}

    async def _ask(
        self, brokers: Iterable[int] | None, api: Api[Q, R], request: Q, raise_errors: bool
    ) -> dict[int, R | FlyqError]:
        cluster = self._executor.cluster
        await cluster.refresh(())
        known = sorted(cluster.cache.brokers)
        selected = known if brokers is None else sorted(set(brokers))
        for broker in selected:
            if broker not in known:
                raise UnknownBroker(f"unknown broker {broker}; known brokers: {', '.join(map(str, known))}")

        async def query(connection: Connection) -> R:
            return await self._executor.send(connection, api, request)

        results = await self._executor.ask_brokers(query, selected)
        for result in results.values():
            if raise_errors and isinstance(result, FlyqError):
                raise result
        return results
