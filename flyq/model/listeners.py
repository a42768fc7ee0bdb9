"""Names of listeners, and the endpoint names under which a broker registers their advertised addresses.

The default listener, `[listen]` with `[kafka]`, has the empty name and the endpoints `client` and `kafka`. The listener
`external` has `client-external` and `kafka-external`. Released brokers store such names without interpreting them.
"""

from __future__ import annotations

from collections.abc import Iterable

CLIENT, KAFKA = "client", "kafka"
"""The protocols. `CLIENT` is the native protocol with REST and the dashboard."""


def endpoint_name(protocol: str, listener: str) -> str:
    """Return the name of the endpoint for one protocol of a listener."""
    return f"{protocol}-{listener.replace('_', '-')}" if listener else protocol


def listener_protocols(endpoints: Iterable[str]) -> list[tuple[str, str]]:
    """Return (listener, protocol) for the endpoint names that belong to additional listeners, in name order."""
    parts = (name.partition("-") for name in endpoints)
    return sorted((rest.replace("-", "_"), kind) for kind, _, rest in parts if rest and kind in (CLIENT, KAFKA))
