"""The one way that every request takes: principal, rights, handler, reply. All doors come through here.

Decoding lies before it (`flyq.net`), the validators of produced records inside the produce handler, which knows the
topic. No task is made here: a handler that can answer at once costs one call.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import TypeAlias

from flyq.broker.monitoring.recent_events import RecentEvents
from flyq.broker.native.forwarding.forwarder import Forwarding
from flyq.broker.native.forwarding.split import OF_BROKERS, SHAPES
from flyq.broker.native.handlers.api_versions import ApiVersionsHandler
from flyq.broker.native.handlers.cluster import DescribeClusterHandler, DescribeRaftHandler, TransferRaftHandler
from flyq.broker.native.handlers.compaction import DescribeCompactionHandler, RunCompactionHandler
from flyq.broker.native.handlers.configs import AlterConfigsHandler, DescribeConfigsHandler
from flyq.broker.native.handlers.delete_records import DeleteRecordsHandler
from flyq.broker.native.handlers.describe_logs import DescribeLogsHandler
from flyq.broker.native.handlers.fetch import FetchHandler
from flyq.broker.native.handlers.group_admin import (
    AlterGroupHandler,
    DeleteGroupsHandler,
    DescribeGroupsHandler,
    ListGroupsHandler,
    ResetOffsetsHandler,
)
from flyq.broker.native.handlers.groups import (
    FindCoordinatorHandler,
    GroupHeartbeatHandler,
    GroupsDoor,
    RemoveMembersHandler,
)
from flyq.broker.native.handlers.indexes import DescribeIndexesHandler, RebuildIndexesHandler, VerifyIndexesHandler
from flyq.broker.native.handlers.init_producer_id import InitProducerIdHandler
from flyq.broker.native.handlers.list_offsets import ListOffsetsHandler
from flyq.broker.native.handlers.lookup import LookupHandler
from flyq.broker.native.handlers.metadata import MetadataHandler
from flyq.broker.native.handlers.offsets import OffsetCommitHandler, OffsetFetchHandler
from flyq.broker.native.handlers.partitions import (
    DescribePartitionsHandler,
    ElectLeadersHandler,
    RecoverPartitionHandler,
)
from flyq.broker.native.handlers.produce import ProduceHandler
from flyq.broker.native.handlers.security import security_handlers
from flyq.broker.native.handlers.topics import AlterTopicsHandler, CreateTopicsHandler, DeleteTopicsHandler
from flyq.broker.native.handlers.topics_described import DescribeTopicsHandler
from flyq.broker.native.request_authorizer import RequestAuthorizer
from flyq.broker.services.audited import noted
from flyq.broker.services.creation_quotas import limited
from flyq.broker.services.interfaces import Services
from flyq.broker.services.security import SecurityServices
from flyq.model.errors import InvalidRequest, NotAuthorized, UnknownApi, UnknownBroker
from flyq.protocol import apis
from flyq.protocol.apis import Api
from flyq.protocol.request import Handler, Reply, Request

Result: TypeAlias = Reply | Awaitable[Reply | None] | None


class Pipeline:
    """Call it with a request; see `flyq.protocol.request.Handler` for what comes back."""

    def __init__(
        self,
        services: Services,
        more: Iterable[tuple[Api, Handler]] = (),
        events: RecentEvents | None = None,
        guards: SecurityServices | None = None,
    ) -> None:
        """`more`: handlers of what is the whole broker's and not a part's. `events` notes what is changed."""
        self._me = services.broker_id
        self._fetch = FetchHandler(services)
        self._guard = RequestAuthorizer(
            services.image, services.metrics, *((guards.denied,) if guards is not None else ())
        )
        self.forwarding: Forwarding | None = None
        """None = there is no other broker."""
        if services.peer_calls is not None:
            self.forwarding = Forwarding(services, services.peer_calls, self._here, self._received)
        self._handlers: dict[int, Handler] = {
            api.key: _guarded(api, handler, services, events, guards)
            for api, handler in (*_handlers(services, self._fetch, self._guard), *more)
        }

    def __call__(self, request: Request) -> Result:
        """Raises `FlyqError`, as does what is awaited."""
        if not request.peer.principal:
            # Fails closed: a door that forgot to say who is asking gets nothing.
            raise NotAuthorized("the connection has no principal")
        if request.broker is not None and request.broker != self._me:
            return self._guard(request, self._of_another, answered_elsewhere=True)
        forwarding = self.forwarding
        routed = forwarding is not None and request.peer.forward and request.api.key in SHAPES
        return self._guard(request, forwarding.route if forwarding is not None and routed else self._here)

    def _received(self, request: Request) -> Result:
        """What another broker passes on. It has asked the same rights; but who trusts nobody needs not trust it."""
        if not request.peer.principal:
            raise NotAuthorized("a forwarded request has no principal")
        return self._guard(request, self._here)

    def _of_another(self, request: Request) -> Result:
        assert request.broker is not None
        if request.api.key not in OF_BROKERS:
            raise InvalidRequest(f"{request.api.name} is not about one broker")
        if self.forwarding is None:
            raise UnknownBroker(f"there is no broker {request.broker}; this one, {self._me}, is alone")
        return self.forwarding.ask_broker(request, request.broker)

    def _here(self, request: Request) -> Result:
        """What concerns this broker alone, and is allowed."""
        handler = self._handlers.get(request.api.key)
        if handler is None:
            raise UnknownApi(f"api {request.api.name} is not served by this broker")
        return handler(request)

    def stop(self) -> None:
        """The broker is stopping: nobody may sleep any longer."""
        self._fetch.stop()
        if self.forwarding is not None:
            self.forwarding.stop()


def _guarded(
    api: Api, handler: Handler, services: Services, events: RecentEvents | None, guards: SecurityServices | None
) -> Handler:
    """Who asks for too much is noted like everybody else."""
    if guards is not None:
        handler = limited(api, handler, guards.quotas, services.image, asyncio.get_running_loop().time)
    if events is not None:
        handler = noted(api, handler, events, services.image, guards.change if guards is not None else None)
    return handler


def _handlers(
    services: Services, fetch: FetchHandler, guard: RequestAuthorizer
) -> list[tuple[Api, Callable[[Request], Result]]]:
    return [
        (apis.API_VERSIONS, ApiVersionsHandler(services)),
        (apis.METADATA, MetadataHandler(services)),
        (apis.CREATE_TOPICS, CreateTopicsHandler(services)),
        (apis.DELETE_TOPICS, DeleteTopicsHandler(services)),
        (apis.ALTER_TOPICS, AlterTopicsHandler(services)),
        (apis.DESCRIBE_TOPICS, DescribeTopicsHandler(services)),
        (apis.PRODUCE, ProduceHandler(services)),
        (apis.FETCH, fetch),
        (apis.LIST_OFFSETS, ListOffsetsHandler(services)),
        (apis.LOOKUP, LookupHandler(services)),
        (apis.DESCRIBE_LOGS, DescribeLogsHandler(services)),
        (apis.DELETE_RECORDS, DeleteRecordsHandler(services)),
        (apis.INIT_PRODUCER_ID, InitProducerIdHandler(services)),
        (apis.DESCRIBE_INDEXES, DescribeIndexesHandler(services)),
        (apis.VERIFY_INDEXES, VerifyIndexesHandler(services)),
        (apis.REBUILD_INDEXES, RebuildIndexesHandler(services)),
        (apis.DESCRIBE_CLUSTER, DescribeClusterHandler(services)),
        (apis.DESCRIBE_PARTITIONS, DescribePartitionsHandler(services)),
        (apis.ELECT_LEADERS, ElectLeadersHandler(services)),
        (apis.RECOVER_PARTITION, RecoverPartitionHandler(services)),
        (apis.DESCRIBE_CONFIGS, DescribeConfigsHandler(services)),
        (apis.ALTER_CONFIGS, AlterConfigsHandler(services)),
        (apis.DESCRIBE_RAFT, DescribeRaftHandler(services)),
        (apis.TRANSFER_RAFT, TransferRaftHandler(services)),
        (apis.DESCRIBE_COMPACTION, DescribeCompactionHandler(services)),
        (apis.RUN_COMPACTION, RunCompactionHandler(services)),
        *_group_handlers(services, GroupsDoor(services), guard),
        *security_handlers(services, guard.sees),
    ]


def _group_handlers(
    services: Services, door: GroupsDoor, guard: RequestAuthorizer
) -> list[tuple[Api, Callable[[Request], Result]]]:
    return [
        (apis.FIND_COORDINATOR, FindCoordinatorHandler(services, door)),
        (apis.GROUP_HEARTBEAT, GroupHeartbeatHandler(services, door, guard.demand)),
        (apis.OFFSET_COMMIT, OffsetCommitHandler(services, door)),
        (apis.OFFSET_FETCH, OffsetFetchHandler(services, door)),
        (apis.LIST_GROUPS, ListGroupsHandler(services, guard.sees)),
        (apis.DESCRIBE_GROUPS, DescribeGroupsHandler(services, door)),
        (apis.DELETE_GROUPS, DeleteGroupsHandler(services, door)),
        (apis.REMOVE_MEMBERS, RemoveMembersHandler(services, door)),
        (apis.RESET_OFFSETS, ResetOffsetsHandler(services, door)),
        (apis.ALTER_GROUP, AlterGroupHandler(services, door)),
    ]
