"""The operations on dead letters."""

from __future__ import annotations

import asyncio
import secrets
from contextlib import suppress
from functools import partial
from weakref import WeakValueDictionary

from flyq.broker.services.context import ClusterContext, LogContext
from flyq.broker.services.dead_letters.calls import Calls
from flyq.broker.services.dead_letters.receipts import Receipts
from flyq.broker.services.dead_letters.routing import Router
from flyq.broker.services.dead_letters.settling import Requester, Settler
from flyq.broker.services.policies.authorizer import RequestAuthorizer
from flyq.host.concurrency.client_queue import ClientQueue
from flyq.metadata.controller.operator_actions import check_operator_action
from flyq.metadata.image.image import TopicState
from flyq.model.errors import FlyqError, InvalidRequest, UnknownTopic
from flyq.model.inputs.reasons import check_reason
from flyq.model.messages import dead_letters as dl
from flyq.model.request import Peer, Reply, ServiceHandler, ServiceRequest
from flyq.model.security import DEAD_LETTER_WRITER, ResourceKind
from flyq.model.settings.topic_config import RESTORE_INCOMPLETE
from flyq.security.quotas import WRITE_RATES, Quotas

REQUEST_SECONDS = 5.0
"""A request starts no transaction later than this after its first commit. The client sends the rest again."""
_MAX_CONCURRENT = 2


class DeadLetterHandlers:
    """`route` executes a request on the broker that must serve it."""

    def __init__(
        self,
        cluster: ClusterContext,
        logs: LogContext,
        authorizer: RequestAuthorizer,
        quotas: Quotas,
        route: ServiceHandler,
    ) -> None:
        self._cluster, self._decoder, self._authorizer, self._quotas = cluster, logs.decoder, authorizer, quotas
        self.route = route
        self._receipts = Receipts(cluster, logs.partitions)
        self._settling = ClientQueue("replays and discards", _MAX_CONCURRENT)
        self._reading = ClientQueue("reads of receipts", _MAX_CONCURRENT)
        self._turns: WeakValueDictionary[str, ClientQueue] = WeakValueDictionary()
        """Requests for one topic take turns, because they would fence each other."""

    async def settle(self, request: ServiceRequest[dl.SettleDeadLettersRequest]) -> Reply[dl.Settlement]:
        """Replay or discard letters."""
        message, peer = request.message, request.peer
        _check(message, len(request.payload))
        await self._cluster.consensus.barrier()
        check_operator_action(self._cluster.image(), "settling dead letters")
        turns = self._turns.setdefault(message.topic, ClientQueue("replays and discards of the topic"))
        async with turns.turn(peer), self._settling.turn(peer):
            result = await self._settler(request).run()
        if result.already_settled:
            with suppress(FlyqError):  # what was done must be reported even if the older receipts cannot be read
                found = await self._find(peer, dl.DeadLetterHistoryRequest(message.topic), set(result.already_settled))
                result.receipts += found.receipts
        return Reply(result)

    async def history(
        self, request: ServiceRequest[dl.DeadLetterHistoryRequest]
    ) -> Reply[dl.DeadLetterHistoryResponse]:
        """List a topic's receipts."""
        await self._cluster.consensus.barrier()
        self._topic(request.message.topic)
        return Reply(await self._find(request.peer, request.message))

    async def _find(
        self, peer: Peer, request: dl.DeadLetterHistoryRequest, ids: set[str] | None = None
    ) -> dl.DeadLetterHistoryResponse:
        async with self._reading.turn(peer):
            return await self._receipts.find(Calls(self.route, Peer(principal=DEAD_LETTER_WRITER)), request, ids)

    def _settler(self, request: ServiceRequest[dl.SettleDeadLettersRequest]) -> Settler:
        message, peer, cluster = request.message, request.peer, self._cluster
        topic = self._topic(message.topic)
        if RESTORE_INCOMPLETE in topic.configs:
            raise InvalidRequest(f"topic {topic.name} is a standby or is being restored, so its letters cannot change")
        user = Peer(
            peer.remote, principal=peer.principal, client_id=peer.client_id, scopes=peer.scopes, session=peer.session,
            seen_index=cluster.image().index, writes_receipts=True,
        )  # fmt: skip
        calls = Calls(self.route, user)
        edit = bytes(request.payload) if message.action == "edit" else None
        router = None if message.action == "discard" else Router(cluster, self._decoder, calls, message.to, edit)
        # A listing omits groups without a sign. A user who may describe a random name has a grant for all groups.
        sees_all_groups = self._authorizer.can_describe(peer, ResourceKind.GROUP, secrets.token_hex(16))
        requester = Requester(calls, sees_all_groups, partial(self._may_continue, peer, []))
        return Settler(cluster, self._receipts, requester, message, topic, router)

    def _may_continue(self, peer: Peer, commit_times: list[float], written: int) -> bool:
        """Charge the written bytes to the client's quota, which then delays its next request."""
        commit_times.append(now := asyncio.get_running_loop().time())
        if self._quotas.any_configured:
            quota = self._quotas.client_quota(peer)
            quota.received(written, now, requests=0)
            if quota.wait(now, 0, WRITE_RATES) > 0:
                return False
        return now - commit_times[0] < REQUEST_SECONDS and not peer.has_left()

    def _topic(self, name: str) -> TopicState:
        if (topic := self._cluster.image().topic(name)) is None:
            raise UnknownTopic(f"topic {name!r} does not exist")
        return topic


def _check(request: dl.SettleDeadLettersRequest, value_bytes: int) -> None:
    if request.action == "edit" and len(request.ids) != 1:
        raise InvalidRequest(f"a new value is for exactly one letter, not for {len(request.ids)}")
    if request.action != "edit" and value_bytes:
        raise InvalidRequest(f"a {request.action} takes no value")
    if request.action == "discard" and (request.to is not None or request.groups is not None):
        raise InvalidRequest("a discard takes neither `to` nor `groups`")
    if request.to == request.topic:
        raise InvalidRequest("letters cannot be replayed to the dead-letter topic itself")
    if request.to is not None and request.groups == "failed":
        raise InvalidRequest("a replay to another topic cannot be for the failed groups, which may not read it")
    check_reason(request.reason, InvalidRequest)
