"""Remembers what clients were granted, because writes, fetches and commits repeat the same topics and groups.

A grant belongs to a principal and a token's scopes, so a connection that logs in as another does not take it along. All
grants end when `MetadataImage.access_version` changes. Denials are not remembered, so that each is audited.

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

from collections.abc import Callable
from sys import getsizeof
from typing import Any, Final

from flyq.metadata.image.image import MetadataImage
from flyq.model.request import Peer
from flyq.security.authz.permissions import Permission

MAX_GRANT_BYTES = 8_000_000
"""The memory for the grants of all clients. It needs a limit because clients choose the names."""
_OVERHEAD_BYTES: Final = 250
_ITEM_OVERHEAD_BYTES: Final = 40


class _OperationGrants:
    """One client's grants for one operation: for each value of `request_key`, the granted values of `item_key`."""

    def __init__(self, request_key: str, item_key: str) -> None:
        self.request_key = request_key
        self.item_key = item_key
        self.items: dict[Any, set[Any]] = {}


class Grants:
    """The requests that need no evaluation of ACLs."""

    def __init__(self, image: Callable[[], MetadataImage]) -> None:
        self._image = image
        self._version = -1
        self._is_enforcing = True
        self._by_client: dict[Any, _OperationGrants] = {}
        self._size = 0

    def cover(self, operation: str, peer: Peer, message: Any) -> bool:
        """Return whether access control is off, or the client is known to be allowed the whole request.

        `message` may also be a `WriteRequest`.
        """
        self._follow_metadata()
        if not self._is_enforcing:
            return True
        grants = self._by_client.get(_client_key(peer, operation))
        if grants is None:
            return False
        granted = grants.items.get(getattr(message, grants.request_key) if grants.request_key else None)
        if granted is None:
            return False
        for item in message.partitions:  # noqa: SIM110 - a generator is slower
            if getattr(item, grants.item_key) not in granted:
                return False
        return True

    def remember(self, operation: str, permission: Permission, peer: Peer, message: Any) -> None:
        """Record that the current metadata allows the whole request, if `permission` says what that depends on."""
        if permission.each is None or not permission.can_be_remembered:
            return
        self._follow_metadata()
        if self._size > MAX_GRANT_BYTES:
            self._by_client, self._size = {}, 0
        grants = self._by_client.get(key := _client_key(peer, operation))
        if grants is None:
            grants = self._by_client[key] = _OperationGrants(permission.request_key, permission.each.key)
            self._size += _OVERHEAD_BYTES
        value = getattr(message, grants.request_key) if grants.request_key else None
        granted = grants.items.get(value)
        if granted is None:
            granted = grants.items[value] = set()
            self._size += _OVERHEAD_BYTES + getsizeof(value)
        for item in message.partitions:
            if (value := getattr(item, grants.item_key)) not in granted:
                granted.add(value)
                self._size += _ITEM_OVERHEAD_BYTES + getsizeof(value)

    def _follow_metadata(self) -> None:
        image = self._image()
        if image.access_version != self._version:
            self._version, self._is_enforcing = image.access_version, image.security.enabled
            self._by_client, self._size = {}, 0


def _client_key(peer: Peer, operation: str) -> object:
    return peer.principal, peer.scopes, operation
