"""Limits the rate of failed logins. Times are arguments.

Failures are counted per address and per (address, user), so guessing a password cannot lock the user out elsewhere.
Addresses can be shared, so a user who has logged in from one is exempt from other users' failures there.

Each failure adds a debt of `INTERVAL`, and attempts are paused while one more would exceed `FREE` intervals. A client
that is made to wait for `penalty` stays below that, which leaves attempts for other instances with the right password.
"""

from __future__ import annotations

import ipaddress
from typing import NamedTuple

FREE = 5
"""Failures of one name in quick succession: people mistype."""
FREE_OF_ALL = 50
"""The same for one place, whatever the names: many users may share an address, and a program that tries a wrong
password for ever counts for little."""
INTERVAL = 10.0
"""Seconds between further failures of one name."""
INTERVAL_OF_ALL = 30.0
"""The same for one place."""
PENALTY = 25.0
"""Shorter than the 30 s after which clients abandon a login."""
FORGOTTEN = 600.0
"""Seconds without a failure after which nothing is held against anybody."""
MAX_REMEMBERED = 10_000
"""The oldest goes first: whoever has so many addresses is not stopped by this anyway."""


class _Failures(NamedTuple):
    times: int
    until: float  # the end of the pause
    repaid: float  # the end of the debt


class LoginBackoff:
    """All times are seconds of one monotonic clock."""

    def __init__(self) -> None:
        self._known: dict[tuple[str, str | None], _Failures] = {}  # None stands for all names
        self._welcome: dict[tuple[str, str], None] = {}

    def wait(self, remote: str, name: str, now: float) -> float:
        """Seconds until the next attempt is looked at; 0 = now."""
        place = source_network(remote)
        keys = ((place, name),) if (place, name) in self._welcome else ((place, name), (place, None))
        until = max((self._known[key].until for key in keys if key in self._known), default=now)
        return max(0.0, until - now)

    def failed(self, remote: str, name: str, now: float) -> None:
        place = source_network(remote)
        if self._add((place, name), FREE, INTERVAL, now) <= FREE:
            self._add((place, None), FREE_OF_ALL, INTERVAL_OF_ALL, now)
        while len(self._known) > MAX_REMEMBERED:
            del self._known[next(iter(self._known))]

    def penalty(self, remote: str, name: str, now: float) -> float:
        """Seconds by which to delay the response to the latest failure, for a client that would retry at once."""
        known = self._known.get((source_network(remote), name))
        return PENALTY if known is not None and known.repaid - now > 2 * INTERVAL else 0.0

    def _add(self, key: tuple[str, str | None], free: int, interval: float, now: float) -> int:
        before = self._known.pop(key, None)
        times = 1 if before is None or now - before.repaid > FORGOTTEN else before.times + 1
        repaid = max(now, now if before is None else before.repaid) + interval
        self._known[key] = _Failures(times, repaid - (free - 1) * interval, repaid)
        return times

    def succeeded(self, remote: str, name: str) -> None:
        """The name's failures from there are forgiven."""
        key = source_network(remote), name
        self._known.pop(key, None)
        self._welcome.pop(key, None)
        self._welcome[key] = None
        if len(self._welcome) > MAX_REMEMBERED:
            del self._welcome[next(iter(self._welcome))]


def source_network(remote: str) -> str:
    """Of `host:port`: the address, or of an IPv6 address the network, which belongs to one owner as a whole."""
    host = remote.rpartition(":")[0].strip("[]")
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return host
    return str(ipaddress.ip_network(f"{host}/64", strict=False)) if address.version == 6 else host
