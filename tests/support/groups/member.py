"""What a consumer may do in a given state of its `GroupMember`."""

from flyq.client.group.membership.member import GroupMember, PartitionKey, State


def may_deliver(member: GroupMember, partition: PartitionKey, now: float) -> bool:
    is_active = partition in member.owned and partition not in member.releasing
    return is_active and member.state is State.MEMBER and now < member.delivers_until


def holds_session(member: GroupMember, now: float) -> bool:
    return member.state in (State.MEMBER, State.LEAVING) and now < member._session_until
