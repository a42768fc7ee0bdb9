"""The client port: an aiohttp application and the socket that it listens on."""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from typing import NamedTuple, cast

import msgspec
from aiohttp import web, web_app

from flyq.broker.monitoring import health
from flyq.broker.monitoring.health import FactsSource
from flyq.gateway.assets import PAGES, Assets
from flyq.gateway.authenticator import HttpAuthenticator
from flyq.gateway.client_tracking import tracking_client
from flyq.gateway.dispatcher import http_handler
from flyq.gateway.login import LoginPage, refusal_page, wants_html
from flyq.gateway.origin import READ_METHODS, allowed_names, may_be_forged, rejection_reason
from flyq.gateway.protocol import GatewayCounts, GatewayProtocol
from flyq.gateway.query import check_names, flag
from flyq.gateway.quotas import metered
from flyq.gateway.registry import RegistryApi, is_registry, registry_error
from flyq.gateway.request_body import require_json
from flyq.gateway.responses import error_response, json_response, status_of
from flyq.gateway.rest.decoding import NO_SCHEMAS, Schemas
from flyq.gateway.rest.group_actions import GroupActions
from flyq.gateway.rest.live import LiveStreams
from flyq.gateway.rest.produce import RestProduce
from flyq.gateway.rest.settling import RestSettling
from flyq.gateway.rest.topics import Rest
from flyq.gateway.session import session_routes
from flyq.gateway.slow_readers import check_response_budget
from flyq.gateway.upgrade import Upgrade, address_of, session_of
from flyq.host.clock import Clock, SystemClock
from flyq.model.errors import (
    AuthenticationFailed,
    BrokerUnreachable,
    FlyqError,
    InvalidRequest,
    NotAuthorized,
    UnknownApi,
)
from flyq.model.limits import KIB
from flyq.model.plugin_status import PluginStatus
from flyq.net.listen import BACKLOG, bound_addresses, close_port, open_port
from flyq.net.registry import ConnectionRegistry
from flyq.net.tls_acceptor import HandshakeLimits, HandshakeOptions, TlsAcceptor, start_tls_acceptor
from flyq.security.authn.logins import Logins
from flyq.security.tls.port_tls import PortTls
from flyq.telemetry.exposition import CONTENT_TYPE, Snapshot
from flyq.telemetry.metrics import Metrics, metric_snapshot, single_snapshot
from flyq.version import __version__

_log = logging.getLogger("flyq.gateway")

MAX_HTTP_BODY = 64 * KIB
"""The size limit of a submitted login form. Produce requests have a separate limit."""
HOME = "/ui/"
"""The page shown after a login."""

_CLOSE_SECONDS = 1.0
_SESSION_PATHS = (*PAGES, "/v1/live", "/v1/session")
"""The paths that require a login although no ACL protects them."""

_Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


_HANDSHAKE_COUNTERS = {"done": "done", "failed": "failed", "cut": "evicted", "refused": "refused"}
"""The attribute of `TlsAcceptor` for each outcome of `flyq_tls_handshakes_total`."""


class _Listener(NamedTuple):
    """A listener's configuration section, the names allowed in `Host` besides its certificate's, and its TLS."""

    section: str
    names: frozenset[str]
    tls: Callable[[], PortTls] | None


class Gateway:
    """Listens on the client port. `names` are the host names allowed in `Host`, besides the loopback names."""

    def __init__(
        self,
        registry: ConnectionRegistry,
        facts: FactsSource,
        metrics: Metrics,
        *,
        names: Iterable[str] = (),
        counts: GatewayCounts | None = None,
        request_timeout: float | None = None,
        clock: Clock | None = None,
        logins: Logins | None = None,
        tls: Callable[[], PortTls] | None = None,
        expiry_ms: Callable[[str], int | None] = lambda topic: None,
        compacts: Callable[[str], bool] = lambda topic: False,
        partitioners: dict[str, PluginStatus] | None = None,
        schemas: Schemas = NO_SCHEMAS,
    ) -> None:
        """`logins=None` disables authentication. `tls` returns the current TLS settings; None disables TLS.

        `facts` returns the broker state that the health checks evaluate. `expiry_ms` returns the age at which retention
        deletes a topic's records, and `compacts` whether it is compacted, for the warnings of a REST produce request.
        Such requests record the status of each topic's partitioner in `partitioners`.
        """
        self._registry = registry
        self._clock = clock or SystemClock()
        self._health_facts = facts
        self._schemas = schemas
        self._metrics = metrics
        self._listeners = {"": _Listener("listen", allowed_names(names), tls)}
        self.counts = counts or GatewayCounts()
        self._request_timeout = request_timeout
        self._logins = logins
        self._authenticator = HttpAuthenticator(logins) if logins is not None else None
        self._topic_expiry_ms, self._compacts = expiry_ms, compacts
        self._partitioners = {} if partitioners is None else partitioners
        self.live = (
            LiveStreams(registry, self._authenticator.require_session)
            if self._authenticator is not None
            else LiveStreams(registry)
        )
        self._runner: web.AppRunner | None = None
        self._server: asyncio.Server | TlsAcceptor | None = None
        self._additional_servers: list[asyncio.Server | TlsAcceptor] = []
        self.port = 0
        self.addresses: dict[str, list[str]] = {}
        """The IP addresses that each listener has bound. The default listener has the empty name."""
        metrics.source(self._snapshots)

    async def listen(self, host: str, port: int) -> None:
        """Start serving. Raises `BrokerUnreachable` if the address cannot be bound."""
        self._runner = web.AppRunner(self._application(), access_log=None, handle_signals=False)
        await self._runner.setup()
        try:
            self._server, self.port = await self._open("", host, port)
        except BrokerUnreachable:
            await self._runner.cleanup()
            self._runner = None
            raise

    async def add_listener(
        self,
        name: str,
        host: str,
        port: int,
        names: Iterable[str],
        tls: Callable[[], PortTls] | None,
        limits: HandshakeLimits | None = None,
    ) -> int:
        """After `listen`, also serve an additional listener, and return its port. Raises `BrokerUnreachable`."""
        self._listeners[name] = _Listener(f"listeners.{name}", allowed_names(names), tls)
        server, port = await self._open(name, host, port, limits)
        self._additional_servers.append(server)
        return port

    async def _open(
        self, listener: str, host: str, port: int, limits: HandshakeLimits | None = None
    ) -> tuple[asyncio.Server | TlsAcceptor, int]:
        http = self._runner.server if self._runner is not None else None
        assert http is not None

        # `binding` is the type and data of the TLS channel binding, which SCRAM authentication uses.
        def connection(binding: tuple[str, bytes] | None = None) -> GatewayProtocol:
            protocol = GatewayProtocol(http, self.counts, self._registry, timeout=self._request_timeout)
            protocol.binding, protocol.listener = binding, listener
            return protocol

        section, _, tls = self._listeners[listener]
        try:
            if tls is not None:
                options = partial(_over_tls, tls, connection, self._logins)
                acceptor = await start_tls_acceptor(host, port, BACKLOG, options, limits)
                self.addresses[listener] = bound_addresses(acceptor.sockets)
                return acceptor, acceptor.port
            server = await open_port(host, port, connection)
        except OSError as error:
            raise BrokerUnreachable(
                f"cannot listen on {host}:{port}: {error.strerror or error}; free the port or choose another"
                + (f" for {section}.port" if listener else "")
            ) from None
        self.addresses[listener] = bound_addresses(server.sockets)
        return server, _port_of(server.sockets)

    async def stop_accepting(self) -> None:
        """Stop accepting connections. Existing ones stay open, except the endless event streams of `/v1/live`."""
        self.live.stop()
        for server in (self._server, *self._additional_servers):
            if isinstance(server, TlsAcceptor):
                server.close()
            elif server is not None:
                await close_port(server)

    async def close(self) -> None:
        """Close the HTTP connections.

        Connections that were upgraded to the native protocol belong to the registry, which must be closed first.
        """
        await self.stop_accepting()
        if self._runner is not None:
            assert self._runner.server is not None
            connections = cast("list[GatewayProtocol]", self._runner.server.connections)
            await self._runner.server.shutdown(_CLOSE_SECONDS)
            await asyncio.gather(*(connection.finish_closing(_CLOSE_SECONDS) for connection in connections))
            await self._runner.cleanup()
            self._runner = None
            _clear_middleware_cache()
        self._server, self._additional_servers = None, []

    # -- the application ----------------------------------------------------------------------------------

    def _application(self) -> web.Application:
        application = web.Application(client_max_size=MAX_HTTP_BODY, middlewares=[self._middleware])
        produce = RestProduce(
            self._registry,
            self._clock,
            self._topic_expiry_ms,
            self._compacts,
            self._partitioners,
            self._schemas.decoder,
        )
        application.on_cleanup.append(produce.close)
        rest = Rest(http_handler(self._registry), self._clock.wall_ms, self._can_describe_cluster, self._schemas)
        application.add_routes(
            [
                web.get("/v1/binary", Upgrade(self._registry).serve),
                web.get("/livez", self._livez),
                web.get("/readyz", self._readyz),
                web.get("/healthz", self._healthz),
                web.get("/metrics", self._read_metrics),
                web.get("/v1/live", self.live.serve),
                *rest.routes(),
                *produce.routes(),
                *GroupActions(self._registry, self._clock.wall_ms).routes(),
                *RestSettling(self._registry).routes(),
                *RegistryApi(self._registry).routes(),
                *(LoginPage(self._logins, HOME).routes() if self._logins is not None else ()),
                *session_routes(self._logins),
                *Assets().routes(),
            ]
        )
        return application

    @web.middleware
    async def _middleware(self, request: web.Request, handler: _Handler) -> web.StreamResponse:
        """Check `Host` and `Origin`, authenticate, apply quotas, and convert errors to responses."""
        reason = self._rejection_reason(request)
        if reason is not None:
            self.counts.origin_rejections += 1
            _log.warning("request from %s refused: %s", request.remote, reason)
            return _error_for(request, NotAuthorized(reason), 403)
        try:
            await self._authenticate(request)
            with tracking_client(self._registry.clients, request):
                check_names(request)
                if request.method not in READ_METHODS and request.path.startswith("/v1/"):
                    require_json(request)
                result = await metered(self._registry, request, handler)
                return result if request.method == "POST" else check_response_budget(self._registry, result)
        except FlyqError as error:
            if is_registry(request):
                needs_login = isinstance(error, NotAuthorized) and session_of(request) is None
                return registry_error(request, error, 401 if needs_login else status_of(error))
            return error_response(error) if self._authenticator is None else _auth_error_response(request, error)
        except web.HTTPNotFound:
            return _error_for(request, UnknownApi(f"path not found: {request.path[:200]}"), 404)
        except web.HTTPMethodNotAllowed as error:
            response = _error_for(request, InvalidRequest(f"{request.path[:200]} does not allow {request.method}"), 405)
            response.headers["Allow"] = ", ".join(sorted(error.allowed_methods))
            return response
        except web.HTTPException as error:
            return _error_for(request, InvalidRequest(error.reason), error.status)

    def _rejection_reason(self, request: web.Request) -> str | None:
        transport = request.transport
        local = transport.get_extra_info("sockname") if transport is not None else None
        headers = request.headers
        # Following a link to the dashboard is a cross-site request. It is allowed, because the page contains no data.
        is_navigation = request.method == "GET" and headers.get("Sec-Fetch-Dest") == "document"
        is_navigation = is_navigation and request.path in (*PAGES, "/login")
        section, names, tls = self._listeners[getattr(request.protocol, "listener", "")]
        reason = rejection_reason(
            headers.get("Host"),
            headers.get("Origin"),
            None if is_navigation else headers.get("Sec-Fetch-Site"),
            names if tls is None else names | tls().names,
            local[0] if local else "",
            section,
        )
        if reason is None and may_be_forged(request.method, headers):
            return "a browser's request must have an Origin header or a JSON Content-Type"
        return reason

    async def _authenticate(self, request: web.Request) -> None:
        if self._authenticator is None:
            return
        try:
            await self._authenticator.authenticate(request)
            if request.path in _SESSION_PATHS:
                self._authenticator.require_session(request)
        except FlyqError:
            with tracking_client(self._registry.clients, request, refused=True):  # as an anonymous client
                raise

    async def _livez(self, request: web.Request) -> web.Response:
        facts = self._visible_facts(request)
        return _health_response(facts, health.not_alive(facts))

    async def _readyz(self, request: web.Request) -> web.Response:
        facts = self._visible_facts(request)
        return _health_response(facts, health.not_ready(facts))

    def _visible_facts(self, request: web.Request) -> health.HealthFacts:
        """Return the health facts that this client may see.

        The failure text can name topics, so it is hidden from clients without Describe permission on the cluster.
        """
        facts = self._health_facts()
        if not facts.failure or self._can_describe_cluster(request):
            return facts
        return msgspec.structs.replace(facts, failure="see the broker's log")

    async def _healthz(self, request: web.Request) -> web.Response:
        """Report health. Reasons can name topics, so clients without Describe on the cluster get only reason codes."""
        facts = self._health_facts()
        reasons = health.not_healthy(facts)
        tolerated = not flag(request.query, "strict") and not health.failures(facts)
        return _health_response(facts, reasons, include_text=self._can_describe_cluster(request), tolerated=tolerated)

    def _can_describe_cluster(self, request: web.Request) -> bool:
        return self._logins is None or self._logins.can_describe_cluster(session_of(request))

    async def _read_metrics(self, request: web.Request) -> web.Response:
        if self._logins is not None and not self._can_describe_cluster(request):
            self._logins.report_metrics_denied(address_of(request), session_of(request))
            raise NotAuthorized("reading metrics requires the describe permission on the cluster")
        text = await self._metrics.text()
        return web.Response(body=text, headers={"Content-Type": CONTENT_TYPE, "Cache-Control": "no-store"})

    def _snapshots(self) -> list[Snapshot]:
        """Return the port's metrics. Connections upgraded to the native protocol are left for the broker to report."""
        counts = self.counts
        http = max(0, counts.open - len(self._registry.connections))
        acceptors = [server for server in (self._server, *self._additional_servers) if isinstance(server, TlsAcceptor)]
        handshakes = [
            ((outcome,), sum(getattr(one, counter) for one in acceptors))
            for outcome, counter in _HANDSHAKE_COUNTERS.items()
        ]
        return [
            metric_snapshot("flyq_tls_handshakes_total", handshakes),
            metric_snapshot("flyq_connections", [(("http",), http)]),
            single_snapshot("flyq_connections_limit", counts.limit),
            metric_snapshot("flyq_limit_refusals_total", [(("connections",), counts.refused)]),
            metric_snapshot("flyq_auth_failures_total", [(("http",), counts.origin_rejections)]),
            single_snapshot("flyq_http_bad_requests_total", counts.bad_requests),
        ]


def _clear_middleware_cache() -> None:
    """Clear aiohttp's process-wide cache of middleware chains, which would keep a stopped broker in memory.

    Other brokers in the process rebuild their entries on the next request.
    """
    cached = getattr(web_app, "_cached_build_middleware", None)
    if cached is not None:
        cached.cache_clear()


def _over_tls(
    tls: Callable[[], PortTls], connection: Callable[[tuple[str, bytes]], GatewayProtocol], logins: Logins | None
) -> HandshakeOptions:
    """Return the handshake options for one new connection."""
    current = tls()
    protocol, on_rejection = partial(connection, current.binding), logins.report_refused_certificate if logins else None
    return HandshakeOptions(current.context, protocol, current.handshake_cpu_seconds, on_rejection)


def _error_for(request: web.Request, error: FlyqError, status: int) -> web.Response:
    return registry_error(request, error, status) if is_registry(request) else error_response(error, status)


def _auth_error_response(request: web.Request, error: FlyqError) -> web.Response:
    """Convert an error to a response. An unauthenticated client gets 401, or a redirect to the login page."""
    is_refused = isinstance(error, AuthenticationFailed)
    if not (is_refused or (isinstance(error, NotAuthorized) and session_of(request) is None)):
        return error_response(error)
    if wants_html(request) and not is_refused:
        return web.Response(status=303, headers={"Location": "/login", "Cache-Control": "no-store"})
    response = refusal_page(error.message) if wants_html(request) else error_response(error, 401)
    response.headers["WWW-Authenticate"] = "Bearer"
    if is_refused and "Authorization" not in request.headers:
        response.force_close()  # a client can present another certificate only on a new connection
    return response


def _health_response(
    facts: health.HealthFacts, reasons: list[health.Reason], *, include_text: bool = True, tolerated: bool = False
) -> web.Response:
    fails = bool(reasons) and not tolerated
    body = {
        "status": "unhealthy" if fails else "ok",
        "reasons": [reason.text for reason in reasons] if include_text else [],
        "codes": [reason.code for reason in reasons],
        "warnings": list(facts.warnings),
        "brokers": list(facts.brokers),
        "version": __version__,
    }
    return json_response(body, 503 if fails else 200)


def _port_of(sockets: Sequence[socket.socket]) -> int:
    return int(sockets[0].getsockname()[1])
