"""Kafka's messages for DescribeConfigs, AlterConfigs, IncrementalAlterConfigs and ListConfigResources.

`V(3)` marks a field that exists from version 3 of its API.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

from flyq.kafka.codec import Int8, Int16, Int32, Message, V


class ConfigQuery(Message):
    resource_type: Int8 = 0
    resource_name: str = ""
    configuration_keys: Sequence[str] | None = None


class DescribeConfigsRequest(Message):
    resources: Sequence[ConfigQuery] = ()
    include_synonyms: bool = False
    include_documentation: Annotated[bool, V(3)] = False


class Synonym(Message):
    name: str = ""
    value: str | None = None
    source: Int8 = 0


class ConfigEntry(Message):
    name: str = ""
    value: str | None = None
    read_only: bool = False
    config_source: Int8 = 0
    is_sensitive: bool = False
    synonyms: Sequence[Synonym] = ()
    config_type: Annotated[Int8, V(3)] = 0
    documentation: Annotated[str | None, V(3)] = None


class DescribedResource(Message):
    error_code: Int16 = 0
    error_message: str | None = None
    resource_type: Int8 = 0
    resource_name: str = ""
    configs: Sequence[ConfigEntry] = ()


class DescribeConfigsResponse(Message):
    throttle_time_ms: Int32 = 0
    results: Sequence[DescribedResource] = ()


class ConfigValue(Message):
    name: str = ""
    value: str | None = None


class ResourceValues(Message):
    resource_type: Int8 = 0
    resource_name: str = ""
    configs: Sequence[ConfigValue] = ()


class AlterConfigsRequest(Message):
    resources: Sequence[ResourceValues] = ()
    validate_only: bool = False


class AlteredResource(Message):
    error_code: Int16 = 0
    error_message: str | None = None
    resource_type: Int8 = 0
    resource_name: str = ""


class AlterConfigsResponse(Message):
    throttle_time_ms: Int32 = 0
    responses: Sequence[AlteredResource] = ()


class ConfigChange(Message):
    name: str = ""
    config_operation: Int8 = 0
    value: str | None = None


class ResourceChanges(Message):
    resource_type: Int8 = 0
    resource_name: str = ""
    configs: Sequence[ConfigChange] = ()


class IncrementalAlterConfigsRequest(Message):
    resources: Sequence[ResourceChanges] = ()
    validate_only: bool = False


class ListConfigResourcesRequest(Message):
    resource_types: Sequence[Int8] = ()


class ListedResource(Message):
    resource_name: str = ""
    resource_type: Int8 = 0


class ListConfigResourcesResponse(Message):
    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    config_resources: Sequence[ListedResource] = ()
