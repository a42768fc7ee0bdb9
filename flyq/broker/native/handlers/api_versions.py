"""api_versions (0): what this broker speaks and who it is; the first request of every connection."""

from __future__ import annotations

from typing import cast

from flyq.broker.services.interfaces import Services
from flyq.model.limits import MAX_METADATA, MAX_PAYLOAD
from flyq.model.messages.core import ApiVersionsRequest, ApiVersionsResponse
from flyq.protocol.apis import api_ranges
from flyq.protocol.request import Reply, Request
from flyq.version import __version__


class ApiVersionsHandler:
    """Answers at once."""

    def __init__(self, services: Services) -> None:
        self._reply = Reply(
            ApiVersionsResponse(
                apis=api_ranges(),
                broker_version=__version__,
                cluster_id=services.cluster_id,
                broker_id=services.broker_id,
                max_metadata=MAX_METADATA,
                max_payload=services.max_payload or MAX_PAYLOAD,
            )
        )

    def __call__(self, request: Request) -> Reply:
        """Remembers the caller's name for logs and metrics, and whether it goes to leaders itself."""
        message = cast(ApiVersionsRequest, request.message)
        request.peer.client_id = message.client_id
        request.peer.forward = message.forward
        return self._reply
