"""Admin operations on the brokers' log level. Each broker has its own, so each is asked directly."""

from __future__ import annotations

from collections.abc import Iterable

from flyq.client.admin.base import BaseAdmin
from flyq.client.arguments import checked_methods
from flyq.client.cluster.connection import Connection
from flyq.model.errors import FlyqError, UnknownBroker
from flyq.model.messages import log_level as ll
from flyq.protocol import apis
from flyq.protocol.apis import Api, Q, R


@checked_methods
class LogLevelAdmin(BaseAdmin):
    async def describe_log_level(
        self, brokers: Iterable[int] | None = None, *, raise_errors: bool = True
    ) -> dict[int, str | FlyqError]:
        """Ask brokers for the level of their own log messages.

        Args:
            brokers: Broker IDs, or `None` for all brokers.
            raise_errors: If false, return the error of a broker that fails, instead of raising it.

        Returns:
            The level by broker ID.

        Raises:
            UnknownBroker: One of `brokers` is not a known broker.
        """
        results = await self._log_level_request(
            brokers, apis.DESCRIBE_LOG_LEVEL, ll.DescribeLogLevelRequest(), raise_errors
        )
        return {broker: found if isinstance(found, FlyqError) else found.level for broker, found in results.items()}

    async def set_log_level(
        self,
        level: str,
        brokers: Iterable[int] | None = None,
        *,
        validate_only: bool = False,
        raise_errors: bool = True,
    ) -> dict[int, str | FlyqError]:
        """Change the log level of brokers, until each restarts or reloads its configuration.

        Args:
            level: `debug`, `info`, `warning` or `error`.
            brokers: Broker IDs, or `None` for all brokers.
            validate_only: Validate the request without applying it.
            raise_errors: If false, return the error of a broker that fails, instead of raising it.

        Returns:
            The previous level by broker ID.

        Raises:
            UnknownBroker: One of `brokers` is not a known broker. No level is changed.
            InvalidRequest: The level is unknown.
        """
        request = ll.AlterLogLevelRequest(level, validate_only)
        results = await self._log_level_request(brokers, apis.ALTER_LOG_LEVEL, request, raise_errors)
        return {broker: found if isinstance(found, FlyqError) else found.previous for broker, found in results.items()}

    async def _log_level_request(
        self, brokers: Iterable[int] | None, api: Api[Q, R], request: Q, raise_errors: bool
    ) -> dict[int, R | FlyqError]:
        await self._cluster.refresh(())
        known = sorted(self._cluster.cache.brokers)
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
