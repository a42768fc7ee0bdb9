"""`/v1/clients`: the clients of all brokers."""

from __future__ import annotations

from aiohttp import web

from flyq.gateway.dispatcher import RequestDispatcher, number
from flyq.gateway.responses import json_response, message_to_dict
from flyq.health.client_problems import client_notices
from flyq.host.concurrency.pacing import Paced
from flyq.model.errors import FlyqError, NotAuthorized
from flyq.model.messages.clients import DEFAULT_LIMIT, MAX_LIMIT, ClientProblemsRequest
from flyq.model.reports.client_list import merge_clients, omissions, request_for
from flyq.net.client_activity import bounded_text
from flyq.protocol import apis


class RestClients:
    """The handlers of `/v1/clients...`."""

    def __init__(self, dispatch: RequestDispatcher) -> None:
        self._dispatch = dispatch

    def routes(self) -> list[web.RouteDef]:
        return [web.get("/v1/clients", self.clients), web.get("/v1/clients/notices", self.notices)]

    async def clients(self, request: web.Request) -> web.Response:
        """List the clients, busiest first. Accepts `?topic=` and `?limit=`."""
        limit = number(request.query.get("limit", str(DEFAULT_LIMIT)), "limit", 1, MAX_LIMIT)
        message = request_for(bounded_text(request.query.get("topic", ""), 255) or None, limit)
        found = merge_clients(await self._dispatch.broadcast(request, apis.LIST_CLIENTS, message), limit)
        rows = [message_to_dict(client) async for client in Paced(found.clients)]
        return json_response({"clients": rows} | omissions(found))

    async def notices(self, request: web.Request) -> web.Response:
        """List the clients that keep failing, and the brokers that are running out of connections."""
        results = await self._dispatch.broadcast(request, apis.DESCRIBE_CLIENT_PROBLEMS, ClientProblemsRequest())
        errors = {broker: result for broker, result in results.items() if isinstance(result, FlyqError)}
        if denial := next((error for error in errors.values() if isinstance(error, NotAuthorized)), None):
            raise denial
        rows = [
            finding.reason() | {"client": client and message_to_dict(client)}
            for finding, client in client_notices(results)
        ]
        return json_response({"notices": rows, "unchecked_brokers": sorted(errors)})
