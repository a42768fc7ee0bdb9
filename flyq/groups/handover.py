"""The clients that wait until a group's members of the other protocol have left, without I/O or clock (O11).

Nothing here is stored. The clients keep asking, so a new coordinator learns of them within seconds.
"""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from flyq.groups.classic.coordinator import ClassicCoordinator
from flyq.groups.coordinator import GroupCoordinator
from flyq.groups.members import MemberResponse, Moment, Wait
from flyq.groups.other_protocol import MAX_WAITING_CLIENTS, WAITING_SECONDS
from flyq.groups.recent import Recent
from flyq.metadata.image.group_image import GroupsImage
from flyq.model.messages.offset import WaitingClients
from flyq.model.reports.limits import MAX_LISTED_NAMES

DELAY_SECONDS = 1.0
"""The delay of each response, because some clients repeat a join without backoff."""
WARNING_SECONDS = 60.0


class _Waiter(NamedTuple):
    group: bytes
    is_classic: bool
    client_id: str
    host: str


class Handover:
    """Handles the `Wait` outputs of a broker's two coordinators."""

    def __init__(self, coordinator: GroupCoordinator, classic: ClassicCoordinator) -> None:
        self._coordinator = coordinator
        self._classic = classic
        self._delayed: deque[tuple[float, MemberResponse]] = deque()
        self._waiters: Recent[tuple[bytes, bytes | str], _Waiter] = Recent(WAITING_SECONDS, MAX_WAITING_CLIENTS)
        self._warned: Recent[bytes, None] = Recent(WARNING_SECONDS, MAX_WAITING_CLIENTS)

    def add(self, wait: Wait, moment: Moment) -> bool:
        """Delay the response, and free the client's instance id. Return whether to log a warning for its group.

        The other coordinator may have new outputs afterwards.
        """
        if wait.instance is not None:
            other = self._coordinator if wait.is_classic else self._classic
            other.replace_instance(wait.group, wait.instance, moment)
        self._delayed.append((moment.now + DELAY_SECONDS, wait.response))
        waiter = _Waiter(wait.group, wait.is_classic, wait.client_id, wait.host)
        # A classic client has no member id yet, but the host includes the port of its connection.
        self._waiters.put((wait.group, wait.member or wait.host), waiter, moment.now)
        if wait.group in self._warned:
            return False
        self._warned.put(wait.group, None, moment.now)
        return True

    def left(self, group_id: bytes, member_id: bytes) -> None:
        """Forget a client that has sent a leave request."""
        self._waiters.discard((group_id, member_id))

    def take(self, now: float) -> list[MemberResponse]:
        """Return the responses that are due, or that exceed the limit. Call it after `add`, and about every 0.1 s."""
        self._waiters.expire(now)
        self._warned.expire(now)
        responses = []
        while self._delayed and (self._delayed[0][0] <= now or len(self._delayed) > MAX_WAITING_CLIENTS):
            responses.append(self._delayed.popleft()[1])
        return responses

    def waiting(self, groups: GroupsImage) -> dict[bytes, WaitingClients]:
        """Return the waiting clients by group, without those whose way has become free since they last asked."""
        found: dict[bytes, WaitingClients] = {}
        for waiter in self._waiters.values():
            group = groups.group(waiter.group)
            if group is None or not len(group.members) or (group.classic is not None) == waiter.is_classic:
                continue
            clients = found.setdefault(waiter.group, WaitingClients())
            clients.count += 1
            if len(clients.clients) < MAX_LISTED_NAMES:
                clients.clients.append((waiter.client_id, waiter.host))
        return found
