"""Makes the members that wait at a standby join again, so that they fetch the offsets that a failover restores (M19).

A member may have been told that its group has no offset, for example because it also reads an open topic.
"""

from __future__ import annotations

import asyncio

from flyq.client.bulk.remote import Remote
from flyq.model.errors import GroupHasMembers, UnknownGroup, error_from_code
from flyq.model.messages.offset import DescribeGroupsRequest
from flyq.model.names import group_text
from flyq.protocol import apis

_POLL_SECONDS = 0.1
_REMOVAL_SECONDS = 120.0
"""A member that has crashed stays until its session ends."""
_REJOIN_SECONDS = 10.0


async def renew_memberships(remote: Remote, group: bytes) -> None:
    """Return once every current membership has ended. Raises `GroupHasMembers`, or another `FlyqError`."""
    now = asyncio.get_running_loop().time
    before = current = await _memberships(remote, group)
    deadline = now() + _REMOVAL_SECONDS
    while remaining := before & current:
        if now() >= deadline:
            raise GroupHasMembers(
                f"{len(remaining)} member(s) of group {group_text(group)} did not leave; stop them, and run the "
                "restore again"
            )
        # Repeat the request, because a new coordinator does not know of it.
        await remote.remove_members(group, [member for member, _ in remaining])
        await asyncio.sleep(_POLL_SECONDS)
        current = await _memberships(remote, group)
    # A classic member learns of its removal with its next heartbeat, and would repeat what it has read by then.
    deadline = now() + _REJOIN_SECONDS
    while len(current) < len(before) and now() < deadline:
        await asyncio.sleep(_POLL_SECONDS)
        current = await _memberships(remote, group)


async def _memberships(remote: Remote, group: bytes) -> set[tuple[bytes, int]]:
    response, _ = await remote.call(apis.DESCRIBE_GROUPS, DescribeGroupsRequest([group]))
    [info] = response.groups
    if info.error and info.error != UnknownGroup.code:
        raise error_from_code(info.error, info.message)
    return {(member.member, member.joined) for member in info.members if not member.away}
