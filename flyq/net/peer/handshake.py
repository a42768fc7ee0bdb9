"""Verify the identity of a peer broker and report rejected connections (RF15, R4)."""

from __future__ import annotations

import asyncio
import ipaddress
import logging
from collections import Counter
from typing import cast

from flyq.model.errors import FlyqError
from flyq.net.peer.link import Link
from flyq.net.peer.transport import DuplicateNode, Hello, Refusal, RemovedNode, WrongVersion
from flyq.security.tls.identity import Identity

_log = logging.getLogger("flyq.raft.transport")

LOG_PERIOD = 1.0
"""Each kind of refusal is logged at most once in this many seconds, so that a port scan cannot fill the disk."""


class RefusedError(Exception):
    """A connection was refused and must not become a link.

    `transient` means that the peer may just have exited, restarted or been unreachable, so the connecting side retries
    with the normal backoff.
    """

    def __init__(self, refusal: Refusal, reason: str, *, transient: bool = False) -> None:
        super().__init__(reason)
        self.refusal = refusal
        self.transient = transient


class RemovedError(RefusedError):
    """The peer refused this node because it was decommissioned."""


async def verify_certificate(link: Link, local: Identity) -> int:
    """Wait for the TLS handshake and return the node id in the peer's certificate. Raises `RefusedError`."""
    try:
        identity = await link.secured()
    except TimeoutError:
        raise RefusedError(Refusal.TLS, "the handshake timed out") from None
    except OSError as error:
        raise RefusedError(
            Refusal.TLS, f"the handshake failed: {error}", transient=isinstance(error, ConnectionError)
        ) from None
    if identity is None:
        raise RefusedError(Refusal.IDENTITY, "the certificate has no broker URI SAN")
    if identity.cluster_id != local.cluster_id:
        raise RefusedError(Refusal.CLUSTER, f"the certificate is for cluster {identity.cluster_id!r}")
    if identity.node_id == local.node_id:
        raise RefusedError(Refusal.DUPLICATE, f"another process has the certificate of this node, {identity}")
    return identity.node_id


async def verify_hello(link: Link, local: Identity, peer: int | None) -> Hello:
    """Wait for the peer's hello, validate it and return it. Raises `RefusedError`.

    The hello is the first frame that each side sends. It must name this cluster and the node id `peer`. If `peer` is
    None (no TLS), any other node is accepted.
    """
    try:
        hello = await link.receive_hello()
    except DuplicateNode as error:
        # Marked transient so that the dialer retries soon: the other process with this id may be about to exit.
        raise RefusedError(Refusal.DUPLICATE, error.message, transient=True) from None
    except RemovedNode as error:
        raise RemovedError(Refusal.IDENTITY, error.message) from None
    except WrongVersion as error:
        raise RefusedError(Refusal.VERSION, error.message) from None
    except FlyqError as error:
        raise RefusedError(Refusal.HELLO, error.message) from None
    except TimeoutError:
        raise RefusedError(Refusal.HELLO, "timed out waiting for the hello", transient=True) from None
    except OSError as error:
        raise RefusedError(Refusal.HELLO, f"no valid hello: {error}", transient=True) from None
    if hello.cluster_id != local.cluster_id:
        raise RefusedError(Refusal.CLUSTER, f"the hello names cluster {hello.cluster_id!r}")
    if peer is not None and hello.node_id != peer:
        raise RefusedError(Refusal.IDENTITY, f"the hello names node {hello.node_id}, expected {peer}")
    if hello.node_id == local.node_id:
        raise RefusedError(Refusal.DUPLICATE, f"another process uses node id {local.node_id}")
    return hello


class ProbeProtocol(asyncio.Protocol):
    """Aborts the connection as soon as it is made. Used to test whether a port is open."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        cast(asyncio.WriteTransport, transport).abort()  # uvloop's transports do not inherit from asyncio's


class Refusals:
    """Counts refused connections and logs them at a limited rate."""

    def __init__(self, name: str) -> None:
        self.counts: Counter[Refusal] = Counter()
        self._name = name
        self._next_log: dict[Refusal, float] = {}

    def record(self, error: RefusedError, peer: int | None, context: str, now: float) -> None:
        """Record a refusal. `context` is "accepted", "dialed" or "connected", for the log. `now` is in seconds."""
        refusal = error.refusal
        self.counts[refusal] += 1
        if now < self._next_log.get(refusal, 0.0):
            return
        self._next_log[refusal] = now + LOG_PERIOD
        event = f"{self._name.lower()}_refused"
        fields = {"event": event, "refusal": refusal.value, "total": self.counts[refusal]}
        if peer is not None:
            fields["peer"] = peer
        _log.warning("refused a %s connection (%s): %s", self._name, context, error, extra={"fields": fields})


def is_loopback(host: str) -> bool:
    """Return whether a listen address is reachable only from this machine."""
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return False
