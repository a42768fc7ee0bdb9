"""Describes the configuration of topics, groups and the cluster in one request."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress

from flyq.broker.services.context import ClusterContext
from flyq.broker.services.metadata import known_topic
from flyq.broker.services.proposer import Proposer
from flyq.metadata.image.group_configs import ASSIGNOR, DEFAULT_ASSIGNOR, NUMERIC_CONFIGS, RETENTION_MS
from flyq.metadata.image.share_configs import SHARE_DEFAULTS
from flyq.model.errors import FlyqError
from flyq.model.messages import kafka_admin as ka
from flyq.model.messages.core import ConfigValue, error_fields
from flyq.model.messages.kafka_cluster import BrokerResource
from flyq.model.request import Reply, ServiceRequest
from flyq.model.security import ResourceKind
from flyq.model.settings.broker_config import ALL_BROKERS, BROKER_CONFIG_KEYS, UNLIMITED
from flyq.model.settings.kafka_topic_config import KAFKA_ONLY_KEYS
from flyq.model.settings.topic_config import describe_config

_REFRESH_SECONDS = 1.0
_GROUP_DEFAULTS = {ASSIGNOR: DEFAULT_ASSIGNOR} | {key: str(default) for key, (default, _, _) in NUMERIC_CONFIGS.items()}
_GROUP_DEFAULTS |= SHARE_DEFAULTS


async def describe_resource_configs(
    context: ClusterContext, proposer: Proposer, request: ServiceRequest[ka.DescribeResourceConfigsRequest]
) -> Reply[ka.DescribeResourceConfigsResponse]:
    """Describe configurations.

    If a Raft quorum is reachable, the metadata is refreshed first, to include changes made through other brokers.
    """
    message = request.message
    with suppress(FlyqError):
        await proposer.refresh(asyncio.get_running_loop().time() + _REFRESH_SECONDS)
    results = []
    for resource in message.resources:
        try:
            results.append(ka.ResourceConfigs(configs=_configs(context, resource, message.defaults)))
        except FlyqError as error:
            results.append(ka.ResourceConfigs(**error_fields(error)))
    return Reply(ka.DescribeResourceConfigsResponse(results))


def _configs(context: ClusterContext, resource: ka.ConfigResource, defaults: bool) -> dict[str, ConfigValue]:
    """Return a resource's effective configuration or, with `defaults`, what a new topic or group would inherit."""
    image = context.image()
    if resource.kind is ResourceKind.GROUP:
        group = None if defaults or image.groups is None else image.groups.group(resource.name.encode())
        inherited = _GROUP_DEFAULTS | {RETENTION_MS: str(context.offsets_retention_ms)}
        layers = {"default": inherited, "group": {} if group is None else group.configs}
        return {key: ConfigValue(value, name) for name, layer in layers.items() for key, value in layer.items()}
    # A broker's configuration consists of the topic defaults and its replication throttles.
    if isinstance(resource, BrokerResource):
        return _effective(context, {}) | _throttles(context, resource.broker_id)
    if defaults or resource.kind is ResourceKind.CLUSTER:
        return _effective(context, {})
    topic = known_topic(image, resource.name)
    configs = _effective(context, topic.configs)
    minimum = configs["min.insync.replicas"]
    # FlyQ caps an inherited min.insync.replicas at the replication factor. Report the capped value, because Kafka's
    # tools do not apply the cap and would list the partitions as under-min-ISR.
    if minimum.origin != "topic":
        minimum.value = str(min(int(minimum.value), topic.replication_factor))
    return configs


def _throttles(context: ClusterContext, broker_id: int) -> dict[str, ConfigValue]:
    stored = context.image().broker_configs
    layers = {
        "default": dict.fromkeys(BROKER_CONFIG_KEYS, str(UNLIMITED)),
        "cluster": stored.get(ALL_BROKERS, {}),
        "dynamic": {} if broker_id == ALL_BROKERS else stored.get(broker_id, {}),
    }
    return {key: ConfigValue(value, name) for name, layer in layers.items() for key, value in layer.items()}


def _effective(context: ClusterContext, topic_configs: Mapping[str, str]) -> dict[str, ConfigValue]:
    configs = describe_config(broker=context.topic_defaults, cluster=context.image().configs, topic=topic_configs)
    configs |= {key: (value, "topic") for key, value in topic_configs.items() if key in KAFKA_ONLY_KEYS}
    return {key: ConfigValue(*config) for key, config in configs.items()}
