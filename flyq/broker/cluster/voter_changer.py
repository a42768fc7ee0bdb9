"""Change the Raft voters, on the controller (M16). `voter_plan` chooses the steps."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from flyq.broker.cluster.voter_plan import check_brokers, plan_steps
from flyq.metadata.image.image import MetadataImage
from flyq.model.errors import NotAvailable, NotLeader, NotReady, RequestTimedOut
from flyq.model.messages.cluster import AlterVotersRequest, AlterVotersResponse, VoterStep

if TYPE_CHECKING:
    from flyq.raft.node import ClusterNode

_log = logging.getLogger("flyq.broker")

_CATCH_UP_SECONDS = 5.0
"""How long a step waits for brokers that are not ready, as after their start or an election, before it is refused."""
_TRANSFER_SECONDS = 5.0
_RETRY_SECONDS = 0.1


class VoterChanger:
    """Makes one change at a time. `transfer` is `RaftView.transfer`."""

    def __init__(
        self, node: ClusterNode, image: Callable[[], MetadataImage], transfer: Callable[[int, float], Awaitable[int]]
    ) -> None:
        self._node, self._image, self._transfer = node, image, transfer
        self._changing = False

    async def set_voters(self, request: AlterVotersRequest) -> AlterVotersResponse:
        """See `RaftView.set_voters`."""
        if self._changing:
            raise NotReady("another change of the voters is in progress")
        self._changing = True
        try:
            async with asyncio.timeout(request.timeout_ms / 1000):
                return await self._change(request)
        except TimeoutError:
            raise RequestTimedOut(f"the voters are {sorted(self._node.voters)} so far") from None
        finally:
            self._changing = False

    async def _change(self, request: AlterVotersRequest) -> AlterVotersResponse:
        node, target, loop = self._node, frozenset(request.voters), asyncio.get_running_loop()
        await node.barrier()  # also commits the last step of an interrupted change
        before = sorted(node.voters)
        done: list[VoterStep] = []
        progress_at = loop.time()
        while not done or done[-1].action != "transfer":
            try:
                steps = self._plan(target)
                if request.validate_only or not steps:
                    return AlterVotersResponse(before, sorted(target), done + steps)
                await self._apply(steps[0])
            except NotAvailable as error:
                if loop.time() - progress_at > min(_CATCH_UP_SECONDS, request.timeout_ms / 2000):
                    raise NotAvailable(f"{error.message}; the voters are {sorted(node.voters)}") from None
                await asyncio.sleep(_RETRY_SECONDS)
            else:
                done.append(steps[0])
                progress_at = loop.time()
        return AlterVotersResponse(before, sorted(node.voters), done)

    def _plan(self, target: frozenset[int]) -> list[VoterStep]:
        node, image, voters = self._node, self._image(), frozenset(self._node.voters)
        if not node.is_leader():
            raise NotLeader(f"broker {node.node_id} is not the controller")
        check_brokers(image, voters, target)
        # A broker that is shutting down is fenced first, and still responds to Raft.
        return plan_steps(voters, target, node.node_id, set(node.ready_nodes()) - image.fenced | {node.node_id})

    async def _apply(self, step: VoterStep) -> None:
        if step.action == "transfer":
            await self._transfer(step.broker_id, _TRANSFER_SECONDS)
            return
        voters = sorted(set(self._node.voters) ^ {step.broker_id})
        await self._node.change_voters(voters)
        _log.info("the voters are now %s", voters, extra={"fields": {"event": "voters_changed"}})
