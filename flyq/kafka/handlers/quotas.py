"""DescribeClientQuotas and AlterClientQuotas.

Kafka's default user maps to FlyQ's quota subject `default`. FlyQ also has the subject `User:*` (every user), whose
limits override those of `default`. A limit on `User:*` is therefore reported as the default user's, and is removed when
a Kafka client changes that limit for the default user.
"""

from __future__ import annotations

import asyncio

from flyq.kafka.api import api
from flyq.kafka.errors import Code, Overrides
from flyq.kafka.handlers.admin_common import CLUSTER_ERRORS, duplicates, fail, in_chunks, report
from flyq.kafka.quota_entities import LIMITS, entity_filter, to_entity, to_limits, to_subject
from flyq.kafka.services import run_service
from flyq.kafka.session import Call
from flyq.kafka.tables import quotas as t
from flyq.model import errors as e
from flyq.model.messages import security as s
from flyq.model.messages.core import Result, error_fields
from flyq.model.messages.kafka_admin import AlterClientQuotaRequest, DescribeClientQuotasRequest
from flyq.model.quota_subjects import DEFAULT
from flyq.model.security import EVERY_USER

_ERRORS: Overrides = {**CLUSTER_ERRORS, e.InvalidName: Code.INVALID_REQUEST}


async def describe(call: Call, request: t.DescribeClientQuotasRequest) -> t.DescribeClientQuotasResponse:
    quotas: dict[str, dict[str, int]] = {}
    after: str | None = ""
    while after is not None:
        page = await run_service(call, DescribeClientQuotasRequest(after), s.DescribeQuotasResponse)
        quotas |= {quota.subject: quota.limits for quota in page.quotas}
        after = page.next_page or None
        await asyncio.sleep(0)
    quotas[DEFAULT] = quotas.get(DEFAULT, {}) | quotas.pop(EVERY_USER, {})
    matches, entries = entity_filter(request.components, request.strict), []
    for subject, limits in quotas.items():
        values = [t.QuotaValue(key, limits[name]) for key, name in LIMITS.items() if name in limits]
        if values and (entity := to_entity(subject)) and matches(entity):
            entries.append(t.DescribedEntity([t.EntityPart(*part) for part in entity.items()], values))
    return t.DescribeClientQuotasResponse(entries=entries)


async def alter(call: Call, request: t.AlterClientQuotasRequest) -> t.AlterClientQuotasResponse:
    async def run(chunk: list[t.EntityChanges], timeout_ms: int) -> list[Result]:
        deadline = asyncio.get_running_loop().time() + timeout_ms / 1000
        return [await _alter_entity(call, entry, request.validate_only, deadline) for entry in chunk]

    results = {_key(entry): t.AlteredEntity(entity=entry.entity) for entry in request.entries}
    repeated = duplicates(map(_key, request.entries))
    for key in repeated:
        fail(results[key], Code.INVALID_REQUEST, "the request names this entity more than once")
    async for entry, outcome in in_chunks(
        [requested for requested in request.entries if _key(requested) not in repeated], run, Result
    ):
        report(results[_key(entry)], outcome, _ERRORS)
    return t.AlterClientQuotasResponse(0, list(results.values()))


def _key(entry: t.EntityChanges) -> frozenset[tuple[str, str | None]]:
    return frozenset((part.entity_type, part.entity_name) for part in entry.entity)


async def _alter_entity(call: Call, entry: t.EntityChanges, validate_only: bool, deadline: float) -> Result:
    async def change(subject: str, limits: dict[str, int], removed: list[str]) -> None:
        timeout_ms = max(1, int((deadline - asyncio.get_running_loop().time()) * 1000))
        message = AlterClientQuotaRequest(subject, limits, removed, timeout_ms, validate_only)
        await run_service(call, message, s.AlterQuotaResponse)

    try:
        subject, (limits, removed) = to_subject(entry.entity), to_limits(entry.ops)
        await change(subject, limits, removed)
        wildcard_quota = call.broker.image.security.quotas.get(EVERY_USER) if subject == DEFAULT else None
        if wildcard_quota and (replaced := [name for name in (*limits, *removed) if name in wildcard_quota.limits]):
            await change(EVERY_USER, {}, replaced)
    except e.FlyqError as error:
        return Result(**error_fields(error))
    return Result()


APIS = (
    api(
        48, "DescribeClientQuotas", (0, 1), 1,
        t.DescribeClientQuotasRequest, t.DescribeClientQuotasResponse, describe, errors=_ERRORS,
    ),
    api(49, "AlterClientQuotas", (0, 1), 1, t.AlterClientQuotasRequest, t.AlterClientQuotasResponse, alter),
)  # fmt: skip
