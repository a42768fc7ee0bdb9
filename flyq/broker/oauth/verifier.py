"""The broker's `TokenVerifier`, which owns the key loops of all providers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial

from flyq.broker.oauth.download import download_keys, open_session
from flyq.broker.oauth.keys import ProviderKeys
from flyq.host.concurrency.tasks import start_loop
from flyq.host.filesystem import FileSystem
from flyq.security.authn.oauth import Provider, VerifiedToken, check_claims, select_provider
from flyq.security.authn.signatures import parse_token


class OAuthVerifier:
    """Verifies the tokens of the configured providers, between `start` and `stop`."""

    def __init__(
        self, providers: Sequence[Provider], fs: FileSystem, wall_ms: Callable[[], int], now: Callable[[], float]
    ) -> None:
        """`wall_ms` returns the time by which tokens expire, and `now` is a monotonic clock in seconds."""
        self._providers = providers
        self._fs = fs
        self._wall_ms = wall_ms
        self._keys = {provider.name: ProviderKeys(provider, now, wall_ms) for provider in providers}
        self._tasks: list[asyncio.Task[None]] = []

    def start(self) -> None:
        """Start to fetch the keys, without waiting for them."""
        self._tasks = [start_loop("flyq-oauth-keys", self._keep_current, keys) for keys in self._keys.values()]

    async def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def verify(self, text: str) -> VerifiedToken:
        """See `TokenVerifier.verify`."""
        token = parse_token(text)
        provider = select_provider(token.claims, self._providers)
        await self._keys[provider.name].check_signature(token)
        return check_claims(token.claims, provider, self._wall_ms())

    def problems(self) -> list[str]:
        """Describe each provider that has no keys."""
        return [keys.problem for keys in self._keys.values() if keys.problem]

    def key_ages(self) -> dict[str, float]:
        """Return the seconds since each provider's keys were fetched, by the name of its section."""
        return {name: age for name, keys in self._keys.items() if (age := keys.age_seconds) is not None}

    async def _keep_current(self, keys: ProviderKeys) -> None:
        async with open_session() as session:
            await keys.run(partial(download_keys, session, self._fs, keys.provider))
