"""Describes the configuration of topics, groups and the cluster in one request."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress

from flyq.broker.services.context import ClusterContext
from flyq.broker.services.metadata import known_topic
from flyq.broker.services.proposer import Proposer
from flyq.metadata.image.group_configs import ASSIGNOR, DEFAULT_ASSIGNOR, NUMBERS
from flyq.model.broker_config import ALL_BROKERS, BROKER_CONFIG_KEYS, UNLIMITED
from flyq.model.errors import FlyqError
from flyq.model.kafka_topic_config import KAFKA_ONLY_KEYS
from flyq.model.messages import kafka_admin as ka
from flyq.model.messages.core import ConfigValue, error_fields
from flyq.model.messages.kafka_cluster import BrokerResource
from flyq.model.request import Reply, ServiceRequest
from flyq.model.security import ResourceKind
from flyq.model.topic_config import describe_config

_REFRESH_SECONDS = 1.0
_GROUP_DEFAULTS = {ASSIGNOR: DEFAULT_ASSIGNOR} | {key: str(default) for key, (default, _, _) in NUMBERS.items()}


class DescribeResourceConfigsHandler:
    """Catches up with the controller first, to include changes made through other brokers. Works without a quorum."""

    def __init__(self, context: ClusterContext) -> None:
        self._context = context
        self._proposer = Proposer(context)

    async def __call__(
        self, request: ServiceRequest[ka.DescribeResourceConfigsRequest]
    ) -> Reply[ka.DescribeResourceConfigsResponse]:
        message = request.message
        with suppress(FlyqError):
            await self._proposer.refresh(asyncio.get_running_loop().time() + _REFRESH_SECONDS)
        results = []
        for resource in message.resources:
            try:
                results.append(ka.ResourceConfigs(configs=self._configs(resource, message.defaults)))
            except FlyqError as error:
                results.append(ka.ResourceConfigs(**error_fields(error)))
        return Reply(ka.DescribeResourceConfigsResponse(results))

    def _configs(self, resource: ka.ConfigResource, defaults: bool) -> dict[str, ConfigValue]:
        image = self._context.image()
        if resource.kind is ResourceKind.GROUP:
            group = None if defaults or image.groups is None else image.groups.group(resource.name.encode())
            layers = {"default": _GROUP_DEFAULTS, "group": {} if group is None else group.configs}
            return {key: ConfigValue(value, name) for name, layer in layers.items() for key, value in layer.items()}
        if isinstance(resource, BrokerResource):
            return self._effective({}) | self._throttles(resource.broker_id)
        if defaults or resource.kind is ResourceKind.CLUSTER:
            return self._effective({})
        topic = known_topic(image, resource.name)
        configs = self._effective(topic.configs)
        minimum = configs["min.insync.replicas"]
        # FlyQ caps an inherited value at the replication factor. Kafka's tools do not, and would report under-min-ISR.
        if minimum.origin != "topic":
            minimum.value = str(min(int(minimum.value), topic.replication_factor))
        return configs

    def _throttles(self, broker_id: int) -> dict[str, ConfigValue]:
        stored = self._context.image().broker_configs
        layers = {
            "default": dict.fromkeys(BROKER_CONFIG_KEYS, str(UNLIMITED)),
            "cluster": stored.get(ALL_BROKERS, {}),
            "dynamic": {} if broker_id == ALL_BROKERS else stored.get(broker_id, {}),
        }
        return {key: ConfigValue(value, name) for name, layer in layers.items() for key, value in layer.items()}

    def _effective(self, own: Mapping[str, str]) -> dict[str, ConfigValue]:
        found = describe_config(broker=self._context.topic_defaults, cluster=self._context.image().configs, topic=own)
        found |= {key: (value, "topic") for key, value in own.items() if key in KAFKA_ONLY_KEYS}
        return {key: ConfigValue(*config) for key, config in found.items()}
