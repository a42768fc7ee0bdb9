"""Track per-user and per-address quotas on this broker. The caller supplies the time.

Exceeding a byte or request rate delays later requests. Exceeding a count (partitions, producer ids, groups,
connections) is an error. A named user's quota overrides the quota for every user, `User:*`. Each rate limit comes from
the most specific subject (user, client id or both) that sets it, in Kafka's order of precedence. A request also counts
against its source address, whose limits come from the most specific configured network that contains the address.

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache, partial
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from flyq.model.errors import QuotaExceeded
from flyq.model.messages.backup import ExportRecordsRequest, RestoreRecordsRequest
from flyq.model.messages.core import FetchRequest, Message, ProduceRequest
from flyq.model.messages.dead_letters import SettleDeadLettersRequest
from flyq.model.messages.lookup import LookupRequest
from flyq.model.messages.share import ShareFetchRequest
from flyq.model.quota_subjects import ADDRESS, DEFAULT, EVERY_CLIENT, escape_client_id, join_subject
from flyq.model.request import Peer
from flyq.model.security import EVERY_USER, USER_PREFIX, Quota
from flyq.model.token_bucket import TokenBucket
from flyq.security.authn.attempts import source_network

MAX_ACCOUNTS = 20_000
"""The maximum number of `Account` objects (about 500 bytes each). The least recently looked up is evicted first."""
HOUR = 3600.0
GROUP_IDLE_SECONDS = 60.0
"""A group stops counting towards a client's quota after this long without activity."""

REQUESTS: Final = "requests_per_second"
BYTES_IN: Final = "bytes_in_per_second"
BYTES_OUT: Final = "bytes_out_per_second"
RATES = (REQUESTS, BYTES_IN, BYTES_OUT)
HOURLY_LIMIT_DESCRIPTIONS = {"partitions": "new partitions per hour", "producer_ids": "producer ids per hour"}

WRITE_RATES, READ_RATES, OTHER_RATES = (REQUESTS, BYTES_IN), (REQUESTS, BYTES_OUT), (REQUESTS,)
_MIN_READ_SECONDS = 0.25
"""A read may always return this many seconds' worth of its quota."""


def rates_of(request: type[Message]) -> tuple[str, ...]:
    """Return the rates that measure and delay a request. As in Kafka, byte rates cover only transfers of records."""
    if issubclass(request, ProduceRequest | RestoreRecordsRequest | SettleDeadLettersRequest):
        return WRITE_RATES
    is_read = issubclass(request, FetchRequest | ShareFetchRequest | LookupRequest | ExportRecordsRequest)
    return READ_RATES if is_read else OTHER_RATES


class _AccountSpec(NamedTuple):
    """Identifies an account and its limits. Clients with the same `subject` and `rate` share the account.

    `rate` is the name of the only limit if the account tracks a single rate, and is empty otherwise.
    """

    subject: str
    rate: str
    limits: Mapping[str, int]


class Account:
    """The limits and usage of one quota subject: a user, a client id, both, or an address."""

    __slots__ = ("groups", "hourly", "limits", "rates", "subject")

    def __init__(self, subject: str, limits: Mapping[str, int], now: float) -> None:
        self.subject = subject
        self.limits = limits
        self.rates = {name: TokenBucket(limits[name], limits[name], now) for name in RATES if name in limits}
        self.hourly = {
            name: TokenBucket(limits[name] / HOUR, limits[name], now)
            for name in HOURLY_LIMIT_DESCRIPTIONS
            if name in limits
        }
        self.groups: dict[bytes, float] = {}


class ClientQuota:
    """Charges one connection, or one HTTP request, to the accounts that apply to it."""

    __slots__ = ("_accounts", "_client_id", "_peer", "_principal", "_quotas", "_version")

    def __init__(self, quotas: Quotas, peer: Peer) -> None:
        self._quotas = quotas
        self._peer = peer
        self._principal = self._client_id = ""
        self._version = -1
        self._accounts: tuple[Account, ...] = ()

    def wait(self, now: float, pending_bytes: int = 0, rates: Iterable[str] = RATES) -> float:
        """Return the seconds until the client is back within the rate limits that `rates` names.

        `pending_bytes` is a number of response bytes to count although they have not been charged yet.
        """
        seconds = 0.0
        for name in rates:
            seconds = max(seconds, self.wait_for(name, now, pending_bytes if name == BYTES_OUT else 0))
        return seconds

    def wait_for(self, name: str, now: float, pending: int = 0) -> float:
        """Like `wait`, for one rate."""
        seconds = 0.0
        for account in self._current_accounts(now):
            if (bucket := account.rates.get(name)) is not None:
                seconds = max(seconds, bucket.wait(now, pending))
        return seconds

    def rate(self, name: str, now: float) -> int:
        """Return the client's lowest limit for a rate, or 0 if it has none."""
        return min((each.limits[name] for each in self._current_accounts(now) if name in each.rates), default=0)

    def limit_read(self, request: Message, now: float) -> None:
        """Lower a read's `max_bytes` to what the quota allows now, so that records arrive steadily."""
        if isinstance(request, FetchRequest | ShareFetchRequest | ExportRecordsRequest):
            for account in self._current_accounts(now):
                if (bucket := account.rates.get(BYTES_OUT)) is not None:
                    allowed = max(bucket.balance(now), bucket.rate * _MIN_READ_SECONDS)
                    request.max_bytes = min(request.max_bytes, int(allowed))

    def received(self, size: int, now: float, requests: int = 1) -> None:
        """Charge `size` written bytes. Pass `requests=0` if the request itself has already been counted."""
        self._take(REQUESTS, requests, now)
        self._take(BYTES_IN, size, now)

    def sent(self, size: int, now: float) -> None:
        self._take(BYTES_OUT, size, now)

    def _take(self, name: str, amount: int, now: float) -> None:
        for account in self._current_accounts(now):
            bucket = account.rates.get(name)
            if bucket is not None:
                before = bucket.wait(now)
                bucket.take(amount, now)
                if (added := bucket.wait(now) - before) > 0:
                    self._quotas.observer(name, added)
                    if self._peer.activity is not None:
                        self._peer.activity.throttled(name, added)

    def _current_accounts(self, now: float) -> tuple[Account, ...]:
        """Return the accounts that apply, looking them up again if the principal, client id or quotas changed."""
        peer, version = self._peer, self._quotas.version
        if self._version != version or self._principal != peer.principal or self._client_id != peer.client_id:
            self._version, self._principal, self._client_id = version, peer.principal, peer.client_id
            self._accounts = self._quotas.accounts(peer, now)
        return self._accounts


class Quotas:
    """A broker's quota accounts. `observer` is called with a limit's name and the seconds of throttling it added."""

    def __init__(self, observer: Callable[[str, float], None] = lambda limit, seconds: None) -> None:
        self.observer = observer
        self.version = 0
        self._quotas: Mapping[str, Quota] = MappingProxyType({})
        self._networks: list[tuple[Any, Quota]] = []
        self._accounts: dict[tuple[str, str], Account] = {}
        self._account_specs: Callable[[str, str], list[_AccountSpec]] = partial(_account_specs, self._quotas)

    def use(self, quotas: Mapping[str, Quota]) -> None:
        """Replace the quotas. Accounts whose limits are unchanged keep their usage."""
        if quotas == self._quotas:
            return
        self._quotas = quotas
        self._account_specs = lru_cache(MAX_ACCOUNTS)(partial(_account_specs, quotas))
        self.version += 1
        networks = [
            (ipaddress.ip_network(subject.removeprefix(ADDRESS)), quota)
            for subject, quota in quotas.items()
            if subject.startswith(ADDRESS) and subject != f"{ADDRESS}*"
        ]
        self._networks = sorted(networks, key=lambda network: -network[0].prefixlen)

    @property
    def any_configured(self) -> bool:
        """Whether any quota is configured."""
        return bool(self._quotas)

    def client_quota(self, peer: Peer) -> ClientQuota:
        """Create the object through which all of a peer's traffic is charged."""
        return ClientQuota(self, peer)

    def accounts(self, peer: Peer, now: float) -> tuple[Account, ...]:
        """The accounts of the peer's principal, client id and address."""
        specs = self._account_specs(peer.principal, peer.client_id)
        if quota := self._address_quota(peer.remote):
            specs = [*specs, _AccountSpec(f"{ADDRESS}{source_network(peer.remote)}", "", quota.limits)]
        return tuple(self._account(spec, now) for spec in specs)

    # -- count limits -------------------------------------------------------------------------------------

    def check(self, peer: Peer, limit: str, amount: int, now: float) -> None:
        """Raise `QuotaExceeded` if `amount` more would exceed the hourly limit `limit`. Call `charge` afterwards."""
        for account in self.accounts(peer, now):
            bucket = account.hourly.get(limit)
            if bucket is not None and not bucket.has(amount, now):
                raise _exceeded(account, limit, HOURLY_LIMIT_DESCRIPTIONS[limit])

    def charge(self, peer: Peer, limit: str, amount: int, now: float) -> None:
        for account in self.accounts(peer, now):
            bucket = account.hourly.get(limit)
            if bucket is not None:
                bucket.take(amount, now)

    def track_group(self, peer: Peer, group: bytes, now: float) -> None:
        """Record that the peer is joining the group or is still a member. Raises `QuotaExceeded`."""
        for account in self.accounts(peer, now):
            limit = account.limits.get("groups")
            if limit is None:
                continue
            groups = account.groups
            if group not in groups and len(groups) >= limit:
                for expired in [name for name, last_active in groups.items() if now - last_active > GROUP_IDLE_SECONDS]:
                    del groups[expired]
                if len(groups) >= limit:
                    raise _exceeded(account, "groups", "consumer groups at a time")
            groups[group] = now

    def check_connections(self, peer: Peer, peers: Callable[[], Iterable[Peer]], now: float) -> None:
        """Raise `QuotaExceeded` if the peer's user or address has too many connections.

        `peers` returns the peer of every open connection, including `peer` itself.
        """
        for account in self.accounts(peer, now):
            limit = account.limits.get("connections")
            if limit is None:
                continue
            if account.subject.startswith(ADDRESS):
                network = source_network(peer.remote)
                count = sum(source_network(other.remote) == network for other in peers())
            else:
                count = sum(other.principal == peer.principal for other in peers())
            if count > limit:
                raise _exceeded(account, "connections", "connections per broker")

    # -- quota lookup -------------------------------------------------------------------------------------

    def _address_quota(self, remote: str) -> Quota | None:
        if self._networks:
            try:
                address = ipaddress.ip_address(remote.rpartition(":")[0].strip("[]"))
            except ValueError:
                return self._quotas.get(f"{ADDRESS}*")
            for network, quota in self._networks:
                if address in network:
                    return quota
        return self._quotas.get(f"{ADDRESS}*")

    def _account(self, spec: _AccountSpec, now: float) -> Account:
        key = spec.subject, spec.rate
        account = self._accounts.pop(key, None)
        if account is None or account.limits != spec.limits:
            account = Account(spec.subject, spec.limits, now)
        self._accounts[key] = account
        if len(self._accounts) > MAX_ACCOUNTS:
            del self._accounts[next(iter(self._accounts))]
        return account


def _account_specs(quotas: Mapping[str, Quota], principal: str, client_id: str) -> list[_AccountSpec]:
    """Find a client's limits. Under a default quota, each principal or client id still gets a separate account."""
    client = escape_client_id(client_id)
    user_and_client, client_only = join_subject(principal, client), join_subject(None, client)
    user_quota = quotas.get(principal) or (quotas.get(EVERY_USER) if principal.startswith(USER_PREFIX) else None)
    # (account subject, quota), in order of precedence. `DEFAULT` is Kafka's default user. Unlike `User:*`, it also
    # covers the principal `anonymous`.
    candidates = (
        (user_and_client, quotas.get(user_and_client)),
        (user_and_client, quotas.get(join_subject(principal, EVERY_CLIENT))),
        (principal, user_quota if principal in quotas else None),
        (user_and_client, quotas.get(join_subject(DEFAULT, client))),
        (user_and_client, quotas.get(join_subject(DEFAULT, EVERY_CLIENT))),
        (principal, user_quota),
        (principal, quotas.get(DEFAULT)),
        (client_only, quotas.get(client_only)),
        (client_only, quotas.get(join_subject(None, EVERY_CLIENT))),
    )
    counts = {name: limit for name, limit in user_quota.limits.items() if name not in RATES} if user_quota else {}
    specs = [_AccountSpec(principal, "", counts)] if counts else []
    for rate in RATES:
        for subject, quota in candidates:
            if quota is not None and rate in quota.limits:
                specs.append(_AccountSpec(subject, rate, {rate: quota.limits[rate]}))
                break
    return specs


def _exceeded(account: Account, limit: str, description: str) -> QuotaExceeded:
    return QuotaExceeded(f"{account.subject} is limited to {account.limits[limit]} {description}", {"limit": limit})
