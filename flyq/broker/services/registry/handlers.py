"""The registry's operations. A response's payload is the JSON of the REST API."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any

import msgspec

from flyq.broker.services.context import ClusterContext, LogContext
from flyq.broker.services.policies.authorizer import RequestAuthorizer
from flyq.broker.services.registry.follower import SchemaFollower
from flyq.broker.services.registry.libraries import LibraryCheck, needing_libraries
from flyq.broker.services.registry.topic import RELEASE_ADVICE, WAIT_SECONDS, endangers_schemas, is_made_for_flyq
from flyq.broker.services.registry.writer import SchemaWriter
from flyq.model.errors import InternalTopic, NotAvailable, NotRegistered
from flyq.model.messages.core import TopicAlteration
from flyq.model.messages.registry import (
    LATEST,
    AlterSchemasRequest,
    DescribeSchemasRequest,
    Query,
    RegisterSchemaRequest,
    SchemasResponse,
)
from flyq.model.names import SCHEMAS_TOPIC
from flyq.model.request import Peer, Reply, ServiceRequest, ServiceResult
from flyq.model.security import CLUSTER, Operation, ResourceKind
from flyq.model.settings.topic_config import RESTORE_INCOMPLETE
from flyq.registry import queries
from flyq.registry.checker import SchemaChecker
from flyq.registry.errors import Code
from flyq.registry.records import Version
from flyq.registry.registration import Registrar
from flyq.registry.submission import decode_submission
from flyq.schema.definition import SchemaType
from flyq.security.authz.permissions import subject_need

_STALE_AFTER_SECONDS = 1.0
"""How long a request for a known version waits for the leader, before it is answered from memory."""
_VERSIONS_PER_TURN = 500

_Describe = ServiceRequest[DescribeSchemasRequest]


class SchemaRegistry:
    """The handlers, and the parts that they share."""

    def __init__(self, cluster: ClusterContext, logs: LogContext, authorizer: RequestAuthorizer) -> None:
        self._broker_id, self._authorizer = cluster.broker_id, authorizer
        self._decoder = logs.decoder
        self._checker = SchemaChecker()
        self.follower = SchemaFollower(cluster, logs)
        self.writer = SchemaWriter(cluster, logs, self.follower, self._checker)
        self.libraries = LibraryCheck(cluster.broker_id, self.follower, self._checker)

    async def stop(self) -> None:
        """Stop all background work."""
        await self.libraries.stop()
        await self.writer.stop()
        await self.follower.stop()
        await self._checker.stop()

    async def check_topic_change(self, name: str, alteration: TopicAlteration | None) -> None:
        """Raise `InternalTopic` if a client's change, which is a deletion if None, would damage FlyQ's registry."""
        if name != SCHEMAS_TOPIC or not (alteration is None or endangers_schemas(alteration)):
            return
        try:
            await self.follower.catch_up(_STALE_AFTER_SECONDS)
        except NotAvailable:
            topic = self.follower.topic()
            if topic is None or RESTORE_INCOMPLETE in topic.configs:
                return
            if is_made_for_flyq(topic):
                raise
        if self.follower.state.is_claimed:
            raise InternalTopic(
                f"topic {name} holds the schemas of FlyQ's registry, and this would lose them or reuse their ids; if "
                f"you mean to, first {RELEASE_ADVICE}"
            )

    async def register(self, request: ServiceRequest[RegisterSchemaRequest]) -> Reply[SchemasResponse]:
        """Add a version to a subject."""
        body = bytes(request.payload)
        submission = decode_submission(body)
        if submission.chosen_id is not None:  # ids are shared by all subjects
            self._authorizer.require("register_schema", request, [(Operation.ALTER, ResourceKind.CLUSTER, CLUSTER)])
        if submission.references:
            await self.follower.catch_up()
        for reference in submission.references or ():
            self._require_readable("register_schema", request, reference.subject)
        return Reply(SchemasResponse(), (await self.writer.change(request.message, body),))

    async def alter(self, request: ServiceRequest[AlterSchemasRequest]) -> Reply[SchemasResponse]:
        """Delete a subject or a version, or change a setting."""
        return Reply(SchemasResponse(), (await self.writer.change(request.message, bytes(request.payload)),))

    def describe(self, request: _Describe) -> ServiceResult[SchemasResponse]:
        """Answer a query. Only a known id is answered without asking the leader for changes."""
        message = request.message
        uses = self.follower.uses(message.schema_id) if message.query is Query.SCHEMA and not message.guid else None
        if uses and not (message.serialized and uses[0].schema_type is SchemaType.PROTOBUF):
            return _reply(uses[0].schema_fields())
        return self._describe_current(request)

    async def _describe_current(self, request: _Describe) -> Reply[SchemasResponse]:
        message = request.message
        if message.may_lag:
            await self._decoder.update_subjects()
            return await self._answer(request)
        is_numbered = message.query is Query.VERSION and message.version != LATEST
        if not (is_numbered or message.query in (Query.SCHEMA, Query.LOOKUP)):
            await self.follower.catch_up()
            return await self._answer(request)
        # Producers and consumers keep working without a leader, as long as they use versions that this broker knows.
        try:
            await self.follower.catch_up(_STALE_AFTER_SECONDS)
        except NotAvailable:
            try:
                return await self._answer(request)
            except NotRegistered:
                await self.follower.catch_up(WAIT_SECONDS - _STALE_AFTER_SECONDS)
        return await self._answer(request)

    async def _answer(self, request: _Describe) -> Reply[SchemasResponse]:
        with needing_libraries(self._broker_id):
            return await self._answer_from_state(request)

    async def _answer_from_state(self, request: _Describe) -> Reply[SchemasResponse]:
        message, state = request.message, self.follower.state
        query, subject = message.query, message.subject or ""
        if query is Query.SCHEMA:
            version = queries.require_schema(state, message)[0]
            return _reply(version.schema_fields() | await self._in_format(version, message))
        if message.subject is not None:
            self._require_readable("describe_schemas", request, subject)
        if query in (Query.VERSION, Query.LOOKUP):
            version = await self._requested_version(request)
            return _reply(queries.version_fields(version) | await self._in_format(version, message))
        if query is Query.COMPATIBILITY:
            problems = await self._incompatibilities(request)
            return _reply({"is_compatible": not problems, "messages": problems})
        if query in (Query.CONFIG, Query.MODE):
            return _reply(queries.setting(state, message))
        if query is Query.OWNER:
            return _reply({"owner": "flyq" if self.writer.is_ours(self.follower.topic()) else "external"})
        items = queries.listing(state, message, partial(self.may_read, request.peer))
        return await _list_versions(items) if query is Query.SCHEMAS else _reply(items)

    async def _requested_version(self, request: _Describe) -> Version:
        message, state = request.message, self.follower.state
        subject = message.subject or ""
        if message.query is Query.VERSION:
            # Readers of a soft-deleted schema fetch its references without saying that they may be deleted too.
            number = message.version or LATEST
            deleted = message.deleted or (number != LATEST and bool(state.referrers(subject, number)))
            return queries.require_version(state, subject, number, deleted=deleted)
        registrar = self._registrar(request)
        versions = queries.require_versions(state, subject, deleted=message.deleted)
        return await registrar.look_up(versions, is_exact=message.exact, is_top_level=message.top_level)

    async def _incompatibilities(self, request: _Describe) -> list[str]:
        message, state, registrar = request.message, self.follower.state, self._registrar(request)
        subject, number = message.subject or "", message.version
        versions = state.versions(subject)
        if number is None:  # the verdict of a registration, which accepts any version that the subject has
            return [] if await registrar.find(versions) else await registrar.incompatibilities(versions)
        if number == LATEST:
            return await registrar.incompatibilities(versions[-1:])
        if not (versions := [version for version in versions if version.version == number]):
            raise Code.NO_VERSION.error(f"Version {number} not found.")
        return await registrar.incompatibilities(versions)

    def _registrar(self, request: _Describe) -> Registrar:
        message, submission = request.message, decode_submission(bytes(request.payload))
        for reference in submission.references or ():  # errors and verdicts quote its fields
            self._require_readable("describe_schemas", request, reference.subject)
        state, subject = self.follower.state, message.subject or ""
        return Registrar(state, self._checker, subject, submission)

    async def _in_format(self, version: Version, message: DescribeSchemasRequest) -> dict[str, Any]:
        if not message.serialized or version.schema_type is not SchemaType.PROTOBUF:
            return {}
        return {"schema": (await self._checker.parse(self.follower.state.resolve(*version.content))).serialized}

    def may_read(self, peer: Peer, subject: str) -> bool:
        """Return whether a client may describe a subject."""
        _, kind, name = subject_need(Operation.DESCRIBE, subject)
        return self._authorizer.can_describe(peer, kind, str(name))

    def _require_readable(self, operation: str, request: ServiceRequest[Any], subject: str) -> None:
        """Any client may fetch a schema by its id, and then needs the subjects that the schema refers to."""
        if not self.may_read(request.peer, subject) and not self.follower.state.referrers(subject):
            self._authorizer.require(operation, request, [subject_need(Operation.DESCRIBE, subject)])


def _reply(response: object) -> Reply[SchemasResponse]:
    return Reply(SchemasResponse(), (msgspec.json.encode(response),))


async def _list_versions(versions: list[Version]) -> Reply[SchemasResponse]:
    parts = []
    for start in range(0, len(versions), _VERSIONS_PER_TURN):
        page = [queries.version_fields(version) for version in versions[start : start + _VERSIONS_PER_TURN]]
        parts.append(msgspec.json.encode(page)[1:-1])
        await asyncio.sleep(0)
    return Reply(SchemasResponse(), (b"[" + b",".join(parts) + b"]",))
