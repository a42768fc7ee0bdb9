"""Rate limits for failed logins. The caller supplies the time.

Failures are counted per address and per (address, user), so guessing a password cannot lock the user out elsewhere.
Addresses can be shared, so the per-address limit does not apply to a user who has already logged in from that address.

Each failure adds `INTERVAL` seconds of debt, which drains in real time. Attempts are refused while another failure
would raise the debt above `BURST * INTERVAL`. Delaying failure responses by `PENALTY` keeps a client that retries a
wrong password below that limit, so other instances of the same application with the right password can still log in.

Delays are not enough for many such clients. A repeated password is no new guess, so if its *fingerprint* shows the
repetition, it adds debt only until the delays begin.
"""

from __future__ import annotations

import ipaddress
import math
from typing import NamedTuple

BURST = 5
"""Failures allowed in quick succession for one user name from one address, to tolerate typing mistakes."""
ADDRESS_BURST = 50
"""Failures allowed in quick succession from one address, over all user names. Only the first `BURST` failures of each
name count, so a client that keeps retrying a wrong password cannot lock out others at the same address."""
INTERVAL = 10.0
"""Seconds between attempts for one user name from one address, once its `BURST` failures are used up."""
ADDRESS_INTERVAL = 30.0
"""Seconds between attempts from one address, over all user names, once its `ADDRESS_BURST` failures are used up."""
PENALTY = 25.0
"""Seconds by which a failure response is delayed. Shorter than the 30 s after which clients abandon a login."""
RESET_SECONDS = 600.0
"""The failure count is reset this many seconds after the debt is repaid."""
MAX_ENTRIES = 10_000
"""The size limit of the table of failures, and of the table of successful logins. The oldest entry is evicted first.
Eviction is harmless, because an attacker with this many addresses evades the limits anyway."""


class _Failures(NamedTuple):
    times: int  # the number of failures
    refused_until: float  # attempts are refused until then
    repaid_at: float  # when the debt will have drained to zero
    fingerprints: tuple[bytes, ...] = ()  # of the last wrong passwords


class LoginBackoff:
    """Tracks failed logins and the lockouts that they cause. All times are seconds on one monotonic clock."""

    def __init__(self) -> None:
        # The key is (address, user name). The entry whose name is None counts the address's failures over all names.
        self._failures: dict[tuple[str, str | None], _Failures] = {}
        self._logged_in: dict[tuple[str, str], None] = {}

    def wait(self, remote: str, name: str, now: float) -> float:
        """Return the seconds until the next attempt is allowed, or 0 if it is allowed now."""
        network = source_network(remote)
        keys = ((network, name),) if (network, name) in self._logged_in else ((network, name), (network, None))
        refused_until = max((self._failures[key].refused_until for key in keys if key in self._failures), default=now)
        return max(0.0, refused_until - now)

    def is_repeated(self, remote: str, name: str, fingerprint: bytes) -> bool:
        """Return whether the password with this fingerprint is among the last that failed."""
        failures = self._failures.get((source_network(remote), name))
        return failures is not None and fingerprint in failures.fingerprints

    def failed(self, remote: str, name: str, now: float, fingerprint: bytes = b"") -> None:
        """Count a failure. Attempts with the same `fingerprint`, unless it is empty, must test the same password."""
        network, is_repeated = source_network(remote), self.is_repeated(remote, name, fingerprint)
        if is_repeated and self.penalty(remote, name, now):
            return
        if self._add((network, name), BURST, INTERVAL, now, b"" if is_repeated else fingerprint) <= BURST:
            self._add((network, None), ADDRESS_BURST, ADDRESS_INTERVAL, now)
        while len(self._failures) > MAX_ENTRIES:
            del self._failures[next(iter(self._failures))]

    def penalty(self, remote: str, name: str, now: float, max_delay: float = math.inf) -> float:
        """Return the seconds by which to delay a failure response, to slow down a client that retries at once.

        `max_delay` is how long the client is expected to wait for the response.
        """
        failures = self._failures.get((source_network(remote), name))
        if failures is None or failures.repaid_at - now <= 2 * INTERVAL:
            return 0.0
        # A delay this short cannot end a lockout. It may be hiding the error from a client with an even shorter
        # timeout, which backs off only when it gets the error.
        if max_delay < INTERVAL and failures.refused_until > now:
            return 0.0
        return min(PENALTY, max_delay)

    def _add(self, key: tuple[str, str | None], burst: int, interval: float, now: float, new: bytes = b"") -> int:
        before = self._failures.pop(key, None)
        times = 1 if before is None or now - before.repaid_at > RESET_SECONDS else before.times + 1
        repaid_at = max(now, now if before is None else before.repaid_at) + interval
        fingerprints = tuple(filter(None, (new, *(before.fingerprints if before else ()))))[:BURST]
        self._failures[key] = _Failures(times, repaid_at - (burst - 1) * interval, repaid_at, fingerprints)
        return times

    def succeeded(self, remote: str, name: str) -> None:
        """Clear the user's failures from this address, and exempt the user from the address-wide limit."""
        key = source_network(remote), name
        self._failures.pop(key, None)
        self._logged_in.pop(key, None)
        self._logged_in[key] = None
        if len(self._logged_in) > MAX_ENTRIES:
            del self._logged_in[next(iter(self._logged_in))]


def source_network(remote: str) -> str:
    """Return the host of `host:port`. An IPv6 address becomes its /64 network, which usually has a single owner."""
    host = remote.rpartition(":")[0].strip("[]")
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return host
    if isinstance(address, ipaddress.IPv4Address):
        return host
    return str(address.ipv4_mapped or ipaddress.ip_network(f"{host}/64", strict=False))
