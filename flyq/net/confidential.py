"""Decide whether a connection may carry a secret that an eavesdropper could reuse."""

from __future__ import annotations

import asyncio
import ipaddress


def is_confidential(transport: asyncio.BaseTransport) -> bool:
    """Return whether the connection uses TLS or comes from a loopback address."""
    if transport.get_extra_info("sslcontext") is not None:
        return True
    remote = transport.get_extra_info("peername")
    return bool(remote) and ipaddress.ip_address(remote[0]).is_loopback
