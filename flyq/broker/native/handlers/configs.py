"""describe_configs (16), alter_configs (17): cluster-wide values of topic configurations."""

from __future__ import annotations

import asyncio
from typing import cast

from flyq.broker.services.cluster_controller import ClusterController
from flyq.broker.services.interfaces import Services
from flyq.model.messages.cluster import AlterConfigsRequest, AlterConfigsResponse, DescribeConfigsResponse
from flyq.model.messages.core import ConfigValue
from flyq.model.topic_config import describe_config
from flyq.protocol.request import Reply, Request


class DescribeConfigsHandler:
    """Answers at once, from the image and this broker's configuration file."""

    def __init__(self, services: Services) -> None:
        self._services = services

    def __call__(self, request: Request) -> Reply:
        """Raises nothing."""
        effective = describe_config(broker=self._services.topic_defaults, cluster=self._services.image().configs)
        return Reply(
            DescribeConfigsResponse({key: ConfigValue(value, origin) for key, (value, origin) in effective.items()})
        )


class AlterConfigsHandler:
    """A coroutine: answers when the change is in effect here."""

    def __init__(self, services: Services) -> None:
        self._controller = ClusterController(services)

    async def __call__(self, request: Request) -> Reply:
        """Raises as `ClusterController.alter_configs`."""
        message = cast(AlterConfigsRequest, request.message)
        deadline = asyncio.get_running_loop().time() + message.timeout_ms / 1000
        return Reply(AlterConfigsResponse(await self._controller.alter_configs(message, deadline)))
