"""Adapts native, REST and forwarded requests to the broker's services, and forwards those meant for other brokers.

These requests are marked as `metered`, because the listener has already charged them to the client's rate quotas.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from msgspec.structs import replace

from flyq.broker.native.forwarding.forwarder import Forwarding
from flyq.broker.native.forwarding.split import LEADER_APIS, NAMED_BROKER_APIS
from flyq.broker.native.handshake import api_versions, authenticate
from flyq.broker.services.context import ClusterContext
from flyq.broker.services.dispatcher import BrokerServices
from flyq.model.errors import InvalidRequest, UnknownBroker
from flyq.model.messages.core import NEW_SESSION, NO_SESSION, FetchRequest
from flyq.model.request import ServiceHandler, ServiceRequest, ServiceResult
from flyq.protocol import apis
from flyq.protocol.request import Handler, Request
from flyq.security.authn.logins import Logins

_LEADER_REQUESTS = {apis.APIS[key].request: apis.APIS[key] for key in LEADER_APIS}


class Pipeline:
    """A broker's `flyq.protocol.request.Handler`. `response_size_limit` returns the maximum response size in bytes."""

    def __init__(
        self,
        services: BrokerServices,
        cluster: ClusterContext,
        response_size_limit: Callable[[], int],
        logins: Logins | None = None,
    ) -> None:
        self._broker_id = cluster.broker_id
        self._services = services
        self._handshake: dict[int, Handler] = {apis.API_VERSIONS.key: api_versions(cluster, logins)}
        if logins is not None:
            self._handshake[apis.AUTHENTICATE.key] = partial(authenticate, logins)
        self.forwarding: Forwarding | None = None
        """None on a standalone broker."""
        if cluster.peer_calls is not None:
            self.forwarding = Forwarding(cluster, cluster.peer_calls, self._execute, response_size_limit)
            services.dead_letters.route = self._route

    def __call__(self, request: Request) -> ServiceResult:
        """Handle a request. Both the call and the returned awaitable may raise `FlyqError`."""
        if request.broker is not None and request.broker != self._broker_id:
            return self._forward(request, self._forward_to_named_broker, remote=True)
        key = request.api.key
        peer = request.peer
        forwarding = self.forwarding
        # A handshake request without a principal falls through to the services, which refuse it.
        if key in self._handshake and peer.principal:
            return self._handshake[key](request)
        if forwarding is not None and peer.forward and key in LEADER_APIS and not forwarding.is_local(request):
            message = request.message
            if not isinstance(message, FetchRequest):
                return self._forward(request, forwarding.route, remote=False)
            if message.session_epoch <= NEW_SESSION:  # an incremental fetch is never forwarded
                message = replace(message, session_id=0, session_epoch=NO_SESSION, forget=[])
                return self._forward(replace(request, message=message), forwarding.route, remote=False)
        # `_execute`, inlined for the hot path. The last argument is `metered`.
        return self._services.execute(ServiceRequest(peer, request.message, request.payload, request.stages, True))

    def _route(self, request: ServiceRequest) -> ServiceResult:
        """Execute a request that a service makes, on the partitions' leaders if it needs them."""
        if (api := _LEADER_REQUESTS.get(type(request.message))) is None:
            return self._services.execute(request)
        return self(Request(api, api.max_version, 0, request.message, request.payload, request.peer))

    def _execute(self, request: Request, forward: ServiceHandler | None = None, remote: bool = False) -> ServiceResult:
        service_request = ServiceRequest(request.peer, request.message, request.payload, request.stages, metered=True)
        return self._services.execute(service_request, forward, remote)

    def _forward(self, request: Request, send: Handler, *, remote: bool) -> ServiceResult:
        return self._execute(
            request, lambda part: send(replace(request, message=part.message, payload=part.payload)), remote
        )

    def _forward_to_named_broker(self, request: Request) -> ServiceResult:
        assert request.broker is not None
        if request.api.key not in NAMED_BROKER_APIS:
            raise InvalidRequest(f"{request.api.name} cannot be addressed to a specific broker")
        if self.forwarding is None:
            raise UnknownBroker(f"there is no broker {request.broker}; broker {self._broker_id} is standalone")
        return self.forwarding.forward_to_broker(request, request.broker)

    def stop(self) -> None:
        """Complete all waiting fetches, local and forwarded."""
        self._services.stop()
        if self.forwarding is not None:
            self.forwarding.stop()
