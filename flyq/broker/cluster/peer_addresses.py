"""Give the transports the addresses of the other brokers (M18).

A DESCRIBE_PEERS request has the body `[]`. Its response is `[index, [[broker id, port name, host, port] ...]]`, from
the responder's metadata at that Raft index.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Annotated, Protocol

import msgspec

from flyq.broker.cluster.cluster_consensus import Calls
from flyq.host.concurrency.tasks import start_loop
from flyq.host.filesystem import Buffer
from flyq.metadata.commands.commands import BrokerId, RegisterBroker, decode_command
from flyq.metadata.image.image import BrokerState, MetadataImage
from flyq.model import cbor
from flyq.model.errors import FlyqError
from flyq.model.limits import MAX_BROKERS
from flyq.net.peer.round_trips import LinkState
from flyq.net.peer.tls import Address
from flyq.raft.journal_format import KIND_COMMAND
from flyq.raft.node import ClusterNode
from flyq.replica.peers.calls import Method

_DISCOVERY_SECONDS = 1.0
_Row = tuple[BrokerId, str, str, Annotated[int, msgspec.Meta(ge=0, le=65_535)]]
_Response = tuple[int, Annotated[list[_Row], msgspec.Meta(max_length=2 * MAX_BROKERS)]]


class PeerTable(Protocol):
    """The set of brokers that a transport connects to."""

    def set_peer(self, peer: int, address: Address | None, /) -> None: ...

    def remove_peer(self, peer: int, /) -> None: ...

    def link_states(self) -> Mapping[int, LinkState]: ...


class PeerAddresses:
    """Addresses come from the metadata. `transports` is keyed by endpoint name.

    A broker that is new or was down may not know the current voters, and gets no metadata without them. While it has no
    controller, it therefore also takes addresses from its unapplied log and from the brokers that it can reach.
    """

    def __init__(
        self,
        node: ClusterNode,
        founders: Sequence[int],
        transports: Mapping[str, PeerTable],
        calls: Calls,
        image: Callable[[], MetadataImage],
    ) -> None:
        self._node, self._founders, self._transports = node, founders, transports
        self._calls, self._image = calls, image
        self._task: asyncio.Task[None] | None = None

    def update(self, image: MetadataImage) -> None:
        """Apply the roster and the registered addresses."""
        own_id = self._node.node_id
        for name, transport in self._transports.items():
            for peer in {*self._founders, *image.roster.added} - image.roster.removed - {own_id}:
                broker = image.brokers.get(peer)
                endpoint = broker.endpoints.get(name) if broker else None
                transport.set_peer(peer, Address(endpoint.host, endpoint.port) if endpoint else None)
            for peer in image.roster.removed:
                transport.remove_peer(peer)

    def start(self) -> None:
        self._task = start_loop("flyq-discovery", self._run)

    async def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    async def respond(self, peer: int, body: bytes, payload: memoryview) -> tuple[bytes, Sequence[Buffer]]:
        """Handle DESCRIBE_PEERS."""
        image = self._image()
        return cbor.encode([image.index, [list(row) for row in self._rows(image.brokers.values())]]), ()

    async def _run(self) -> None:
        while True:
            await asyncio.sleep(_DISCOVERY_SECONDS)
            if self._node.leader() is None:
                self._add(self._rows(self._unapplied_voters()))
                responses = await asyncio.gather(*map(self._ask, self._transports["peer"].link_states()))
                index, rows = max(responses, default=(0, []))
                if index > self._image().index:
                    self._add(rows)

    async def _ask(self, peer: int) -> _Response:
        with contextlib.suppress(FlyqError, msgspec.ValidationError):
            body, _ = await self._calls.call(peer, Method.DESCRIBE_PEERS, cbor.encode([]), timeout=_DISCOVERY_SECONDS)
            response: _Response = msgspec.convert(cbor.decode(body), _Response)
            return response
        return 0, []

    def _unapplied_voters(self) -> Iterator[RegisterBroker]:
        """Yield the voters' registrations that only an election can confirm, as after a power loss of all brokers."""
        added = set(self._node.voters).difference(self._founders)
        driver = self._node.driver
        log = driver.engine.machine.log
        for entry in log.slice(max(driver.applied, log.base_index) + 1, log.last_index) if added else ():
            with contextlib.suppress(FlyqError):
                command = decode_command(entry.command) if entry.kind == KIND_COMMAND else None
                if isinstance(command, RegisterBroker) and command.broker_id in added:
                    yield command

    def _rows(self, brokers: Iterable[BrokerState | RegisterBroker]) -> Iterator[_Row]:
        for broker in brokers:
            for name in self._transports.keys() & broker.endpoints.keys():
                yield broker.broker_id, name, broker.endpoints[name].host, broker.endpoints[name].port

    def _add(self, rows: Iterable[_Row]) -> None:
        for peer, name, host, port in rows:
            if name in self._transports and peer != self._node.node_id and peer not in self._image().roster.removed:
                self._transports[name].set_peer(peer, Address(host, port))
