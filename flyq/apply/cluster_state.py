"""Reads the state that `apply` compares with its file, and records what it manages."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from flyq.apply.file import DesiredState
from flyq.apply.managed import Managed
from flyq.client.bulk.remote import Remote
from flyq.model.errors import NotAuthorized
from flyq.model.limits import MAX_MANAGED_KEYS_PER_COMMAND
from flyq.model.messages import managed as mg
from flyq.model.messages.backup import ClusterMetadata
from flyq.protocol import apis

if TYPE_CHECKING:
    from flyq.client.admin.client import AdminClient

_PURPOSE = "apply and export"


class ClusterState(NamedTuple):
    """A cluster's entries. `principal` is the caller."""

    metadata: ClusterMetadata
    principal: str
    managed: Managed


async def read_metadata(client: AdminClient) -> ClusterMetadata:
    """Return the entries at one moment, including every acknowledged change."""
    return await Remote(client).metadata(_PURPOSE)


async def read_state(client: AdminClient, owner: str) -> ClusterState:
    """Like `read_metadata`, with the record of what `owner` manages."""
    remote = Remote(client)
    try:  # keys first, so that those of a concurrent run's new entries are not taken for stale
        _, keys = await remote.call(apis.DESCRIBE_MANAGED, mg.DescribeManagedRequest())
    except NotAuthorized as error:
        raise NotAuthorized(f"{_PURPOSE} require a superuser: {error.message}") from None
    stored = set(mg.split_keys(bytes(keys)))
    metadata = await remote.metadata(_PURPOSE)
    user_times = {name: user.created_ms for name, user in (await client.admin.describe_users()).items()}
    return ClusterState(metadata, remote.principal, Managed(metadata, user_times, stored, owner))


async def record_managed(client: AdminClient, desired: DesiredState) -> None:
    """Record that the file's entries are managed, and forget deleted entries."""
    state, size = await read_state(client, desired.owner), MAX_MANAGED_KEYS_PER_COMMAND
    add, remove = state.managed.missing_keys(desired), state.managed.stale_keys(desired)
    for start in range(0, max(len(add), len(remove)), size):
        request = mg.AlterManagedRequest(b"".join(add[start : start + size]), b"".join(remove[start : start + size]))
        await Remote(client).call(apis.ALTER_MANAGED, request)
