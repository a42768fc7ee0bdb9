"""Keeps one identity provider's keys current, and keeps the last ones during its outage."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from flyq.broker.oauth.missing_keys import MissingKeys
from flyq.model.errors import AuthenticationFailed, BrokerBusy, NotAvailable
from flyq.model.messages.authenticate import MISSING_KEY
from flyq.security.authn.oauth import Provider
from flyq.security.authn.signatures import KeySet, SignedToken, is_signed_by, missing_key_reason

_log = logging.getLogger("flyq.broker")

MIN_RETRY_SECONDS, MAX_RETRY_SECONDS = 0.25, 5.0
DEMAND_INTERVAL_SECONDS = 10.0
"""Tokens with unknown keys cause at most one fetch in this time, because anyone can send them."""
MAX_WAIT_SECONDS = 6.0
"""How long a login waits for a fetch."""


class _Demand(NamedTuple):
    """A fetch that a token with an unknown key has caused. The future's result is whether the fetch has succeeded."""

    token: SignedToken
    at: float
    fetched: asyncio.Future[bool]

    def decides(self, token: SignedToken) -> bool:
        """Whether the fetch was made for `token`, or is in progress for its key."""
        if self.fetched.done():
            return token.signed == self.token.signed
        return token.key_id == self.token.key_id


class ProviderKeys:
    """One provider's keys. `run` fetches them. `now` is a monotonic clock in seconds, and `wall_ms` the time."""

    def __init__(self, provider: Provider, now: Callable[[], float], wall_ms: Callable[[], int]) -> None:
        self.provider = provider
        self._now = now
        self._wall_ms = wall_ms
        self._keys = KeySet()
        self._missing = MissingKeys()
        self._fetched_at: float | None = None
        self._failure = ""
        self._demand: _Demand | None = None
        self._is_demanded = asyncio.Event()

    @property
    def age_seconds(self) -> float | None:
        """The time since the last successful fetch, or None before the first."""
        return None if self._fetched_at is None else self._now() - self._fetched_at

    @property
    def problem(self) -> str:
        """Why there are no keys, or an empty string if there are."""
        if self._keys.keys:
            return ""
        cause = self._failure or "they are being fetched"
        return f"oauth.{self.provider.name} has no keys, so its tokens cannot log in: {cause}"

    async def run(self, download: Callable[[], Awaitable[KeySet]]) -> None:
        """Fetch the keys, one fetch at a time, until cancelled. `download` raises `NotAvailable` if it fails."""
        refresh_seconds, retry_seconds = self.provider.refresh_ms / 1000, MIN_RETRY_SECONDS
        while True:
            if await self._fetch(download):
                pause, retry_seconds = refresh_seconds, MIN_RETRY_SECONDS
            else:
                pause, retry_seconds = min(retry_seconds, refresh_seconds), min(2 * retry_seconds, MAX_RETRY_SECONDS)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(pause):
                    await self._is_demanded.wait()

    async def check_signature(self, token: SignedToken) -> None:
        """Return if the provider has signed the token. This suspends only if the token's key is unknown.

        Raises `AuthenticationFailed`, or `BrokerBusy` if no fetch has shown that the provider lacks that key.
        """
        if is_signed_by(token, self._keys):
            return
        self._missing.see(token)
        demand = self._demand_fetch(token)  # also for a withdrawn key, which the provider may restore
        is_decisive = demand.decides(token)
        if not demand.fetched.done():
            # Unlike `await`, `wait` does not cancel the shared future when this login is cancelled.
            await asyncio.wait([demand.fetched], timeout=MAX_WAIT_SECONDS)
            if is_signed_by(token, self._keys):
                return
        is_fetched = demand.fetched.done() and demand.fetched.result()
        if self._missing.is_withdrawn(token) or (is_fetched and (is_decisive or self._missing.predates_fetch(token))):
            raise AuthenticationFailed(missing_key_reason(token, self._keys), {MISSING_KEY: True})
        if not is_fetched:
            raise BrokerBusy("the token's key is unknown, and its issuer's keys cannot be fetched now; retry shortly")
        raise BrokerBusy(
            f"the token's key is unknown; retry in {DEMAND_INTERVAL_SECONDS:g} s, when its issuer's keys can be "
            "fetched again"
        )

    def _demand_fetch(self, token: SignedToken) -> _Demand:
        """Request a fetch, unless one was requested recently. Return the latest request."""
        demand, now = self._demand, self._now()
        if demand is None or (demand.fetched.done() and now - demand.at >= DEMAND_INTERVAL_SECONDS):
            demand = self._demand = _Demand(token, now, asyncio.get_running_loop().create_future())
            self._is_demanded.set()
        return demand

    async def _fetch(self, download: Callable[[], Awaitable[KeySet]]) -> bool:
        # Only a fetch that starts after a demand answers it: an earlier one may predate the token's key.
        demand = self._demand if self._is_demanded.is_set() else None
        self._is_demanded.clear()
        self._missing.begin_fetch()
        is_fetched, began_ms = False, self._wall_ms()
        try:
            self._replace(await download(), began_ms)
            is_fetched = True
        except NotAvailable as error:
            if error.message != self._failure:
                _log.warning("cannot fetch the keys of oauth.%s: %s", self.provider.name, error.message)
            self._failure = error.message
        finally:
            if demand is not None:
                demand.fetched.set_result(is_fetched)
        return is_fetched

    def _replace(self, keys: KeySet, began_ms: int) -> None:
        old_ids, new_ids = {key.id for key in self._keys.keys}, {key.id for key in keys.keys}
        self._missing.complete_fetch(began_ms, old_ids - new_ids)
        if self._failure or new_ids != old_ids:
            _log.info("fetched %d key(s) of oauth.%s", len(keys.keys), self.provider.name)
        self._keys, self._fetched_at, self._failure = keys, self._now(), ""
