"""Accepts connections on the Kafka port."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from typing import Any

from flyq.host.concurrency.tasks import start_loop
from flyq.kafka.broker import BoundPort, KafkaBroker
from flyq.kafka.connection import KafkaConnection
from flyq.kafka.stalled_offsets import CHECK_SECONDS
from flyq.model.errors import BrokerUnreachable
from flyq.net.admission import ConnectionLimit
from flyq.net.listen import BACKLOG, bound_addresses, close_port, open_port
from flyq.net.tls_acceptor import HandshakeLimits, HandshakeOptions, TlsAcceptor, start_tls_acceptor
from flyq.security.tls.port_tls import PortTls

_log = logging.getLogger("flyq.kafka")


class KafkaListener:
    """Listens on the Kafka port of the listener `name`, which is empty for the default listener.

    At shutdown, the broker closes the accepted connections, after `stop_accepting` and before `close`.
    """

    def __init__(
        self, broker: KafkaBroker, counts: ConnectionLimit, tls: Callable[[], PortTls] | None, name: str = ""
    ) -> None:
        self._setting = f"listeners.{name}.kafka_port" if name else "--kafka-port (kafka.port)"
        self._tasks: set[asyncio.Future[Any]] = set()
        self._connection = partial(KafkaConnection, broker, counts, self._tasks, name)
        self._broker = broker
        self._registry = broker.registry
        self._ports = broker.ports
        self._name = name
        self._tls = tls
        self._server: asyncio.Server | TlsAcceptor | None = None
        self.port = 0
        self.addresses: list[str] = []
        """The IP addresses that `listen` has bound."""

    @property
    def has_clients(self) -> bool:
        """Whether the broker has a Kafka connection, on this listener or another."""
        return any(isinstance(connection, KafkaConnection) for connection in self._registry.connections)

    async def listen(self, host: str, port: int, limits: HandshakeLimits | None = None) -> None:
        """Open the port. Raises `BrokerUnreachable` if the address is unavailable."""
        try:
            if self._tls is not None:
                self._server = await start_tls_acceptor(host, port, BACKLOG, self._handshake, limits)
                self.port = self._server.port
            else:
                self._server = await open_port(host, port, self._connection)
                self.port = self._server.sockets[0].getsockname()[1]
        except OSError as error:
            raise BrokerUnreachable(
                f"cannot listen for Kafka clients on {host}:{port}: {error.strerror or error}; free the port or "
                f"choose another with {self._setting}"
            ) from None
        self.addresses = bound_addresses(self._server.sockets)
        if not self._ports:  # one task serves all listeners
            self._tasks.add(start_loop("flyq-silent-producers", self._wake_silent_producers))
        self._ports[self._name] = BoundPort(host, self.port, self._tls is not None)

    async def _wake_silent_producers(self) -> None:
        broker, loop = self._broker, asyncio.get_running_loop()
        while True:
            due = broker.silent_producers.due(broker.image, loop.time()) if broker.is_serving else []
            unused = self._unused_connections() if due else set()
            await asyncio.sleep(CHECK_SECONDS)  # also gives a new connection time for its first request
            if unused and (unused := unused & self._unused_connections()):
                _log.info(
                    "%d unused librdkafka connections closed: transactional id %r may be waiting for a former group "
                    "coordinator",
                    len(unused),
                    due[0].decode(errors="replace"),
                )
                for connection in unused:
                    connection.shut_down()

    def _unused_connections(self) -> set[KafkaConnection]:
        return {c for c in self._registry.connections if isinstance(c, KafkaConnection) and c.is_unused_by_librdkafka}

    def _handshake(self) -> HandshakeOptions:
        assert self._tls is not None
        current, on_rejection = self._tls(), self._broker.logins.report_refused_certificate
        return HandshakeOptions(current.context, self._connection, current.handshake_cpu_seconds, on_rejection)

    async def stop_accepting(self) -> None:
        server, self._server = self._server, None
        if isinstance(server, TlsAcceptor):
            server.close()
        elif server is not None:
            await close_port(server)

    async def close(self) -> None:
        """Cancel the request handlers and other tasks that are still running."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
