"""Message layouts of Kafka's DescribeAcls, CreateAcls and DeleteAcls.

In `AclFilter`, the default value 1 is Kafka's code for ANY.
"""

from __future__ import annotations

from collections.abc import Sequence

from flyq.kafka.codec import Int8, Int16, Int32, Message


class AclFilter(Message):
    resource_type_filter: Int8 = 1
    resource_name_filter: str | None = None
    pattern_type_filter: Int8 = 1
    principal_filter: str | None = None
    host_filter: str | None = None
    operation: Int8 = 1
    permission_type: Int8 = 1


class AclEntry(Message):
    principal: str = ""
    host: str = ""
    operation: Int8 = 0
    permission_type: Int8 = 0


class ResourceAcls(Message):
    resource_type: Int8 = 0
    resource_name: str = ""
    pattern_type: Int8 = 0
    acls: Sequence[AclEntry] = ()


class DescribeAclsResponse(Message):
    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None
    resources: Sequence[ResourceAcls] = ()


class AclBinding(Message):
    resource_type: Int8 = 0
    resource_name: str = ""
    resource_pattern_type: Int8 = 0
    principal: str = ""
    host: str = ""
    operation: Int8 = 0
    permission_type: Int8 = 0


class CreateAclsRequest(Message):
    creations: Sequence[AclBinding] = ()


class CreatedAcl(Message):
    error_code: Int16 = 0
    error_message: str | None = None


class CreateAclsResponse(Message):
    throttle_time_ms: Int32 = 0
    results: Sequence[CreatedAcl] = ()


class DeleteAclsRequest(Message):
    filters: Sequence[AclFilter] = ()


class DeletedAcl(Message):
    error_code: Int16 = 0
    error_message: str | None = None
    resource_type: Int8 = 0
    resource_name: str = ""
    pattern_type: Int8 = 0
    principal: str = ""
    host: str = ""
    operation: Int8 = 0
    permission_type: Int8 = 0


class FilterResult(Message):
    error_code: Int16 = 0
    error_message: str | None = None
    matching_acls: Sequence[DeletedAcl] = ()


class DeleteAclsResponse(Message):
    throttle_time_ms: Int32 = 0
    filter_results: Sequence[FilterResult] = ()
