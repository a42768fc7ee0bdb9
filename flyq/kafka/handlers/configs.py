"""DescribeConfigs, AlterConfigs, IncrementalAlterConfigs and ListConfigResources, for topics, brokers and groups."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from flyq.kafka.adjusted_configs import AdjustedConfigs
from flyq.kafka.api import api
from flyq.kafka.config_names import (
    BROKER,
    BROKER_LOGGER,
    CLIENT_METRICS,
    FLYQ_KEYS,
    GROUP,
    KAFKA_NAMES,
    LIST_KEYS,
    TOPIC,
    config_entries,
)
from flyq.kafka.errors import Code, Overrides
from flyq.kafka.handlers.admin_common import CLUSTER_ERRORS, RETRY_ERRORS, duplicates, in_chunks, report
from flyq.kafka.services import run_service
from flyq.kafka.session import Call
from flyq.kafka.tables import configs as t
from flyq.model import errors as e
from flyq.model.limits import (
    DEFAULT_REPLICATION_FACTOR,
    MAX_CLASSIC_SESSION_MS,
    MAX_TRANSACTION_TIMEOUT_MS,
    MIN_CLASSIC_SESSION_MS,
)
from flyq.model.listeners import KAFKA, endpoint_name
from flyq.model.messages import cluster as c
from flyq.model.messages import core as m
from flyq.model.messages import kafka_admin as ka
from flyq.model.messages import kafka_cluster as kc
from flyq.model.messages.offset import GroupResult
from flyq.model.security import CLUSTER, ResourceKind
from flyq.model.settings.broker_config import ALL_BROKERS, BROKER_CONFIG_KEYS
from flyq.model.settings.topic_config import RESTORE_INCOMPLETE, TOPIC_CONFIG_KEYS

_SET, _DELETE, _APPEND, _SUBTRACT = range(4)
# The defaults of some read-only broker settings. Any other value is reported with the origin "broker".
_READ_ONLY_DEFAULTS = {
    "auto.create.topics.enable": "true",
    "group.min.session.timeout.ms": MIN_CLASSIC_SESSION_MS,
    "num.partitions": 1,
    "transaction.max.timeout.ms": MAX_TRANSACTION_TIMEOUT_MS,
}
_KINDS = {TOPIC: ResourceKind.TOPIC, BROKER: ResourceKind.CLUSTER, GROUP: ResourceKind.GROUP}
_ERRORS: dict[int, Overrides] = {
    TOPIC: RETRY_ERRORS,
    BROKER: CLUSTER_ERRORS,
    GROUP: {**RETRY_ERRORS, e.NotAuthorized: Code.GROUP_AUTHORIZATION_FAILED},
}


def _resource(call: Call, resource_type: int, name: str) -> ka.ConfigResource:
    if resource_type not in _KINDS:
        raise e.InvalidRequest(f"only topics, brokers and groups have configurations, not type {resource_type}")
    if resource_type == BROKER and name not in ("", str(call.broker.broker_id)):
        raise e.InvalidRequest(f"this is broker {call.broker.broker_id}, not {name[:100]!r}")
    if resource_type == GROUP and not 0 < len(name) <= 255:
        raise e.InvalidRequest("a group id must have 1 to 255 bytes")
    if resource_type == BROKER:
        return kc.BrokerResource(ResourceKind.CLUSTER, CLUSTER, int(name) if name else ALL_BROKERS)
    return ka.ConfigResource(_KINDS[resource_type], name)


async def _read(call: Call, resources: list[ka.ConfigResource]) -> list[ka.ResourceConfigs]:
    return (
        await run_service(call, ka.DescribeResourceConfigsRequest(resources), ka.DescribeResourceConfigsResponse)
    ).resources


async def describe(call: Call, request: t.DescribeConfigsRequest) -> t.DescribeConfigsResponse:
    results, wanted = [], []
    for key, query in {
        (resource_request.resource_type, resource_request.resource_name): resource_request
        for resource_request in request.resources
    }.items():
        results.append(result := t.DescribedResource(0, None, *key))
        try:
            wanted.append((_resource(call, *key), set(query.configuration_keys or ()), result))
        except e.FlyqError as error:
            report(result, error)
    options = {"synonyms": request.include_synonyms, "documentation": request.include_documentation}
    described = in_chunks(wanted, lambda chunk, _: _read(call, [item[0] for item in chunk]), ka.ResourceConfigs)
    async for (_, keys, result), found in described:
        if found.error:
            report(result, found, _ERRORS[result.resource_type])
            continue
        configs, read_only_configs = found.configs, {}
        if result.resource_type == BROKER and result.resource_name:
            read_only_configs = _read_only_configs(call)
        elif result.resource_type == BROKER:
            configs = {name: config for name, config in configs.items() if config.origin == "cluster"}
        entries = config_entries(result.resource_type, configs | read_only_configs, **options)
        result.configs = [entry for entry in entries if not keys or entry.name in keys]
        for entry in result.configs:
            entry.read_only = entry.name in read_only_configs
    return t.DescribeConfigsResponse(0, results)


def _read_only_configs(call: Call) -> dict[str, m.ConfigValue]:
    broker, listeners = call.broker, _listener_configs(call)
    values = {
        **listeners,
        "auto.create.topics.enable": str(broker.settings.auto_create_topics).lower(),
        "broker.id": broker.broker_id,
        "default.replication.factor": min(DEFAULT_REPLICATION_FACTOR, len(broker.image.assignable_brokers)),
        "delete.topic.enable": "true",
        "group.max.session.timeout.ms": MAX_CLASSIC_SESSION_MS,
        "group.min.session.timeout.ms": broker.settings.min_session_timeout_ms,
        "log.dirs": broker.settings.data_dir,
        "node.id": broker.broker_id,
        "num.partitions": broker.settings.num_partitions,
        "transaction.max.timeout.ms": broker.settings.max_transaction_timeout_ms,
        "unclean.leader.election.enable": "false",
    }
    configured = {"broker.id", "node.id", "log.dirs", *listeners} | {
        name for name in _READ_ONLY_DEFAULTS if values[name] != _READ_ONLY_DEFAULTS[name]
    }
    return {
        key: m.ConfigValue(str(value), "broker" if key in configured else "default") for key, value in values.items()
    }


def _listener_configs(call: Call) -> dict[str, str]:
    """Describe the Kafka ports. As is usual in Kafka, the default listener is named after its security protocol."""
    broker = call.broker
    state = broker.image.brokers.get(broker.broker_id)
    bound, advertised, protocols = [], [], []
    for listener, port in broker.ports.items():
        protocol = ("SASL_" if broker.image.security.enabled else "") + ("SSL" if port.uses_tls else "PLAINTEXT")
        name = listener.upper() or protocol
        bound.append(_listener_url(name, port.host, port.port))
        protocols.append(f"{name}:{protocol}")
        if state is not None and (endpoint := state.endpoints.get(endpoint_name(KAFKA, listener))) is not None:
            host = call.peer.host if broker.settings.advertise_local and not listener else endpoint.host
            advertised.append(_listener_url(name, host, endpoint.port))
    return {
        "advertised.listeners": ",".join(advertised),
        "listener.security.protocol.map": ",".join(protocols),
        "listeners": ",".join(bound),
    }


def _listener_url(name: str, host: str, port: int) -> str:
    return f"{name}://[{host}]:{port}" if ":" in host else f"{name}://{host}:{port}"


async def replace_all(call: Call, request: t.AlterConfigsRequest) -> t.AlterConfigsResponse:
    resources = []
    for resource_request in request.resources:
        changes = [
            t.ConfigChange(v.name, _DELETE if v.value is None else _SET, v.value) for v in resource_request.configs
        ]
        resources.append(t.ResourceChanges(resource_request.resource_type, resource_request.resource_name, changes))
    return await alter(call, t.IncrementalAlterConfigsRequest(resources, request.validate_only), replace=True)


async def alter(call: Call, request: t.IncrementalAlterConfigsRequest, replace: bool = False) -> t.AlterConfigsResponse:
    """Alter configs. With `replace`, also reset the settings that the request omits, except FlyQ-only ones."""
    keys = [(resource_request.resource_type, resource_request.resource_name) for resource_request in request.resources]
    repeated, results = duplicates(keys), []
    for key, resource_request in dict(zip(keys, request.resources, strict=True)).items():
        results.append(result := t.AlteredResource(0, None, *key))
        try:
            if key in repeated:
                raise e.InvalidRequest("the request names this resource more than once")
            await _alter(call, resource_request, replace, request.validate_only)
        except e.FlyqError as error:
            report(result, error, _ERRORS.get(resource_request.resource_type, RETRY_ERRORS))
        # Yield to the event loop. A change can be refused without yielding, and a request can have thousands of them.
        await asyncio.sleep(0)
    return t.AlterConfigsResponse(0, results)


async def _alter(call: Call, wanted: t.ResourceChanges, replace: bool, dry_run: bool) -> None:
    kind, name = wanted.resource_type, wanted.resource_name
    resource = _resource(call, kind, name)
    changes = [change for change in wanted.configs if not _deletes_unknown_key(kind, change)]
    # APPEND and SUBTRACT need the current values. If there are no changes, the read still serves to check
    # that the client may access the resource.
    needs_current_values = not changes or any(change.config_operation > _DELETE for change in changes)
    values, removed = _changes(kind, changes, await _current_values(call, resource) if needs_current_values else {})
    if replace:
        known = (*KAFKA_NAMES[kind], *(BROKER_CONFIG_KEYS if kind == BROKER else ()))
        removed += [key for key in known if key not in values and key not in removed]
    if not values and not removed:
        return
    if kind == GROUP:
        await run_service(
            call, ka.AlterGroupConfigsRequest(name.encode(), values, removed, validate_only=dry_run), GroupResult
        )
        return
    adjusted = AdjustedConfigs(name if kind == TOPIC else None, values, has_store=call.broker.settings.has_remote_store)
    if isinstance(resource, kc.BrokerResource):
        await _alter_brokers(call, resource.broker_id, adjusted.values, removed, dry_run)
    else:
        message = m.AlterTopicsRequest([ka.KafkaAlteration(name, adjusted.values, removed)], validate_only=dry_run)
        _check((await run_service(call, message, m.TopicsResponse)).topics[0])
    if not dry_run:
        adjusted.warn()


async def _alter_brokers(call: Call, broker_id: int, values: dict[str, str], removed: list[str], dry_run: bool) -> None:
    """Change replication throttles and topic defaults.

    Throttles and defaults are changed by separate commands, so both commands are validated before either is applied.
    """
    # Only throttles can be set for an individual broker, so in that case every key goes into the throttle command.
    throttle_keys = {key for key in (*values, *removed) if broker_id != ALL_BROKERS or key in BROKER_CONFIG_KEYS}
    # `throttles` and `defaults` are each a pair: the values to set, and the keys to reset.
    throttles = (
        {key: values[key] for key in values if key in throttle_keys},
        [key for key in removed if key in throttle_keys],
    )
    defaults = (
        {key: values[key] for key in values if key not in throttle_keys},
        [key for key in removed if key not in throttle_keys],
    )
    for only_validate in (True, False) if throttle_keys and any(defaults) and not dry_run else (dry_run,):
        if throttle_keys:
            await run_service(call, kc.AlterBrokerConfigsRequest(broker_id, *throttles, only_validate), m.Result)
        if any(defaults):
            await run_service(
                call, c.AlterConfigsRequest(*defaults, validate_only=only_validate), c.AlterConfigsResponse
            )


def _deletes_unknown_key(kind: int, change: t.ConfigChange) -> bool:
    """Return whether a change deletes a topic config key that does not exist. Kafka ignores such a change."""
    known = change.name in TOPIC_CONFIG_KEYS or change.name in KAFKA_NAMES[TOPIC] or change.name == RESTORE_INCOMPLETE
    return kind == TOPIC and change.config_operation == _DELETE and not known


async def _current_values(call: Call, resource: ka.ConfigResource) -> dict[str, str]:
    [found] = await _read(call, [resource])
    _check(found)
    return {key: config.value for key, config in found.configs.items()}


def _check(result: m.Result) -> None:
    if result.error:
        raise e.error_from_code(result.error, result.message)


def _changes(kind: int, changes: Sequence[t.ConfigChange], current: dict[str, str]) -> tuple[dict[str, str], list[str]]:
    """Return the values to set and the keys to reset."""
    keys = [FLYQ_KEYS[kind].get(change.name, change.name) for change in changes]
    if repeated := duplicates(keys):
        raise e.InvalidRequest(f"{min(repeated)[:100]} is changed more than once")
    values, removed = {}, []
    for key, change in zip(keys, changes, strict=True):
        operation = change.config_operation
        if operation == _DELETE:
            removed.append(key)
        elif change.value is None:
            raise e.InvalidRequest(f"{change.name[:100]} has no value")
        elif operation == _SET:
            values[key] = change.value
        elif operation not in (_APPEND, _SUBTRACT):
            raise e.InvalidRequest(f"unknown configuration operation {operation}")
        elif key not in LIST_KEYS:
            raise e.InvalidConfig(f"{change.name[:100]} is not a list")
        else:
            old, given = _items(current.get(key, "")), _items(change.value)
            values[key] = ",".join(old | given if operation == _APPEND else [x for x in old if x not in given])
    return values, removed


def _items(text: str) -> dict[str, None]:
    return dict.fromkeys(filter(None, map(str.strip, text.split(","))))


async def list_resources(call: Call, request: t.ListConfigResourcesRequest) -> t.ListConfigResourcesResponse:
    """FlyQ has no loggers or client metrics subscriptions to configure, so those types list nothing."""
    types = sorted(set(request.resource_types or _KINDS))
    kinds = {code: _KINDS[code] for code in types if code in _KINDS}
    found = await run_service(call, kc.ListConfigResourcesRequest([*kinds.values()]), kc.ListConfigResourcesResponse)
    if set(types) - {*_KINDS, BROKER_LOGGER, CLIENT_METRICS}:
        return t.ListConfigResourcesResponse(0, Code.UNSUPPORTED_VERSION)
    resources = [t.ListedResource(name, code) for code, kind in kinds.items() for name in found.names[kind]]
    return t.ListConfigResourcesResponse(0, Code.NONE, resources)


APIS = (
    api(32, "DescribeConfigs", (1, 4), 4, t.DescribeConfigsRequest, t.DescribeConfigsResponse, describe),
    api(33, "AlterConfigs", (0, 2), 2, t.AlterConfigsRequest, t.AlterConfigsResponse, replace_all),
    api(44, "IncrementalAlterConfigs", (0, 1), 1, t.IncrementalAlterConfigsRequest, t.AlterConfigsResponse, alter),
    # Version 0 is not offered: it lists only client metrics subscriptions, which FlyQ does not have.
    api(
        74, "ListConfigResources", (1, 1), 0,
        t.ListConfigResourcesRequest, t.ListConfigResourcesResponse, list_resources, errors=CLUSTER_ERRORS,
    ),
)  # fmt: skip
