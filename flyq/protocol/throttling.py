"""The optional fields with which any native response reports the client's rate quotas."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from flyq.protocol.apis import API_VERSIONS, AUTHENTICATE, GROUP_HEARTBEAT, PRODUCE, SHARE_ACKNOWLEDGE, SHARE_HEARTBEAT

EXEMPT_APIS = frozenset(
    (API_VERSIONS.key, AUTHENTICATE.key, GROUP_HEARTBEAT.key, SHARE_HEARTBEAT.key, SHARE_ACKNOWLEDGE.key)
)
"""The APIs that no quota delays. A delayed acknowledgement would let locks expire, and jobs run twice."""
WRITE_RATE_APIS = EXEMPT_APIS | {PRODUCE.key}
"""The APIs whose responses have `write_rate` if the client has a write quota."""
_MAX_THROTTLE_MS = 3_600_000


class Throttling(NamedTuple):
    """The fields, of which those that are 0 are not sent.

    Attributes:
        throttle_ms: How long to pause all requests on the connection. `api_throttle_ms` overrides it.
        api_throttle_ms: How long to pause the requests of the response's API.
        write_rate: The client's write quota in bytes per second.
    """

    throttle_ms: int = 0
    api_throttle_ms: int = 0
    write_rate: int = 0


NO_THROTTLING = Throttling()


def read_throttling(fields: Mapping[str, object]) -> Throttling:
    """Return the throttling fields of a decoded response. An invalid value counts as 0."""
    if not ("throttle_ms" in fields or "api_throttle_ms" in fields or "write_rate" in fields):
        return NO_THROTTLING
    values = zip(map(fields.get, Throttling._fields), (_MAX_THROTTLE_MS, _MAX_THROTTLE_MS, 2**63), strict=True)
    return Throttling(*(value if type(value) is int and 0 < value <= most else 0 for value, most in values))
