"""DescribeClientQuotas and AlterClientQuotas."""

from __future__ import annotations

from collections.abc import Sequence

from flyq.kafka.codec import Int8, Int16, Int32, Message


class EntityPart(Message):
    entity_type: str = ""
    entity_name: str | None = None


class FilterComponent(Message):
    entity_type: str = ""
    match_type: Int8 = 0
    match: str | None = None


class DescribeClientQuotasRequest(Message):
    components: Sequence[FilterComponent] = ()
    strict: bool = False


class QuotaValue(Message):
    key: str = ""
    value: float = 0.0


class DescribedEntity(Message):
    entity: Sequence[EntityPart] = ()
    values: Sequence[QuotaValue] = ()


class DescribeClientQuotasResponse(Message):
    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None
    entries: Sequence[DescribedEntity] | None = None


class QuotaChange(Message):
    key: str = ""
    value: float = 0.0
    remove: bool = False


class EntityChanges(Message):
    entity: Sequence[EntityPart] = ()
    ops: Sequence[QuotaChange] = ()


class AlterClientQuotasRequest(Message):
    entries: Sequence[EntityChanges] = ()
    validate_only: bool = False


class AlteredEntity(Message):
    error_code: Int16 = 0
    error_message: str | None = None
    entity: Sequence[EntityPart] = ()


class AlterClientQuotasResponse(Message):
    throttle_time_ms: Int32 = 0
    entries: Sequence[AlteredEntity] = ()
