"""The file that `apply` reads and `export` writes. No I/O."""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from msgspec.structs import astuple

from flyq.app.config import parse_toml_document
from flyq.apply import schema_entries
from flyq.apply.yaml_documents import YAML_SUFFIXES, parse_yaml, require_yaml_value
from flyq.kafka.config_names import BROKER, FLYQ_KEYS
from flyq.model.errors import ConfigError, FlyqError, UsageError
from flyq.model.inputs.access import (
    OPERATIONS,
    Resource,
    build_acls,
    check_denied_names,
    parse_resource,
    password_overlap_ms,
)
from flyq.model.inputs.documents import integer, parse_json, table, wrong_type
from flyq.model.inputs.escapes import escape_json
from flyq.model.inputs.text import decode_text
from flyq.model.inputs.typed_names import as_typed
from flyq.model.limits import MAX_ACLS, MAX_BROKERS, MAX_PARTITIONS_PER_TOPIC
from flyq.model.messages.backup import ClusterMetadata
from flyq.model.names import CREATED_BY_BROKERS, check_changeable, check_topic_name
from flyq.model.nearest import did_you_mean
from flyq.model.quota_subjects import canonical_subject
from flyq.model.security import (
    CLUSTER,
    QUOTA_LIMITS,
    Acl,
    ResourceKind,
    check_pattern,
    check_principal,
    check_user_name,
)
from flyq.model.settings.config_input import normalize_config, normalize_tiered
from flyq.model.settings.kafka_topic_config import ACCEPTED_KAFKA_KEYS, split_kafka_only
from flyq.model.settings.retention_changes import RETENTION_KEYS
from flyq.model.settings.tiered_config import tiered_settings
from flyq.model.settings.topic_config import TOPIC_CONFIG_KEYS
from flyq.model.units import parse_size

PRUNABLE_SECTIONS = ("defaults", "topics", "users", "acls", "quotas")
SECTIONS = (*PRUNABLE_SECTIONS, "schemas")
_TOPIC_KEYS = ("partitions", "replication_factor", "configs")
_PASSWORD_KEYS = ("password_file", "password_env")
_NAMED_RESOURCES = {
    "topics": ResourceKind.TOPIC,
    "groups": ResourceKind.GROUP,
    "users": ResourceKind.USER,
    "transactional_ids": ResourceKind.TRANSACTIONAL_ID,
}
_ACL_KEYS = ("principal", "operations", *_NAMED_RESOURCES, "cluster", "everything", "deny")
_OPERATION_NAMES = {name.replace("_", separator): name for name in OPERATIONS for separator in ("_", "-", "")}
"""Kafka's tools write `describe_configs` as `DescribeConfigs`."""
_YAML_START = re.compile(r"""---|%YAML|(["']?)[\w-]+\1\s*:""")
_TOO_MANY_ACLS = f"the file has more than the {MAX_ACLS:,} ACLs that a cluster can have; combine names as PREFIX*"
_MAX_NUMBER = 2**62
_MAX_KEY_PARTS = 8
_MAX_SHOWN_MISTAKES = 50


class TopicEntry(NamedTuple):
    """A topic in the file. A count of 0 means that the file omits it. `configs` are normalized."""

    partitions: int = 0
    replication_factor: int = 0
    configs: Mapping[str, str] = {}


class UserEntry(NamedTuple):
    """Where a user's password comes from. With neither source, the password is not managed."""

    password_file: str = ""
    password_env: str = ""
    overlap_ms: int = 0
    """How long a replaced password stays valid."""


@dataclass
class DesiredState:
    """A file's content. `sections` names the sections that it has, and `acls` maps each ACL to its entry's name."""

    sections: set[str] = field(default_factory=set)
    defaults: dict[str, str] = field(default_factory=dict)
    topics: dict[str, TopicEntry] = field(default_factory=dict)
    users: dict[str, UserEntry] = field(default_factory=dict)
    acls: dict[Acl, str] = field(default_factory=dict)
    quotas: dict[str, dict[str, int]] = field(default_factory=dict)
    schemas: dict[str, schema_entries.SchemaEntry] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)
    owner: str = ""


class Mistakes:
    """Collects the mistakes in a file, so that one run reports all of them."""

    def __init__(self) -> None:
        self._found: list[str] = []

    def add(self, entry: str, message: str) -> None:
        self._found.append(f"{entry}: {message}")

    @contextlib.contextmanager
    def within(self, entry: str) -> Iterator[None]:
        """Record an error as a mistake in `entry`, unless trying again may help."""
        try:
            yield
        except FlyqError as error:
            if error.retriable:
                raise
            self.add(entry, error.message)

    def check(self) -> None:
        """Raise `UsageError` if there is a mistake. Its message has a line for each, and then a summary."""
        if found := list(dict.fromkeys(self._found)):
            summary = f"the file has {len(found)} mistake(s); nothing was changed"
            raise UsageError("\n".join([*found[:_MAX_SHOWN_MISTAKES], summary]))


def entry_name(section: str, name: str) -> str:
    """Name an entry as its TOML header does, such as `topics."shop.orders"`."""
    return f"{section}.{_key(as_typed(name)[:600])}"


def _parse_document(data: bytes, path: str) -> object:
    text, name = decode_text(data, path), path.lower()
    if not text.strip():  # a failed export or template can leave an empty file
        raise UsageError(f"{path} is empty")
    is_yaml = name.endswith(YAML_SUFFIXES)
    if text.lstrip().startswith("{") or name.endswith(".json"):
        try:
            return parse_json(data, path)
        except UsageError:
            if not is_yaml:
                raise
    first_line = re.search(r"(?m)^[ \t]*+([^#\s].*)", text)
    if is_yaml or (first_line and _YAML_START.match(first_line[1]) and not name.endswith(".toml")):
        return parse_yaml(text, path)
    return parse_toml_document(data, path)


def parse_state(data: bytes, path: str) -> DesiredState:
    """Parse TOML, YAML or JSON, as the extension or the first line shows. Raises `UsageError` or `ConfigError`."""
    document = table(_parse_document(data, path), path)
    state, mistakes = DesiredState(), Mistakes()
    for section, content in document.items():
        with mistakes.within(section[:100]):
            if section == "owner":
                if not isinstance(content, str) or not content.strip():
                    raise UsageError('owner must be a name, such as "billing"')
                state.owner = content
            elif section not in SECTIONS:
                raise UsageError(f"unknown section{did_you_mean(section, SECTIONS)}")
            elif content is not None:
                state.sections.add(section)
                _read_section(state, section, content, mistakes)
    mistakes.check()
    return state


def _read_section(state: DesiredState, section: str, content: object, mistakes: Mistakes) -> None:
    if section == "defaults":
        state.defaults = _configs(state, content, FLYQ_KEYS[BROKER])
    elif section == "acls":
        if not isinstance(content, list):
            raise wrong_type("the section", "a list, written [[acls]] in TOML", content)
        for number, value in enumerate(content, 1):
            principal = value.get("principal") if isinstance(value, dict) else None
            name = f"acls entry {number}" + (f" ({principal[:80]})" if isinstance(principal, str) else "")
            with mistakes.within(name):
                state.acls |= dict.fromkeys(_acls(value), name)
            if len(state.acls) > MAX_ACLS:
                raise UsageError(_TOO_MANY_ACLS)
    else:
        for name, value in table(content, "the section").items():
            with mistakes.within(entry_name(section, name)):
                _READERS[section](state, name, value)


def _entry(name: str, value: object, keys: tuple[str, ...]) -> dict[str, Any]:
    for key, item in table(value, "the entry").items():
        if key not in keys and isinstance(item, dict) and not key.startswith("config"):
            raise UsageError(f'unknown key {key[:100]!r}; quote a name that has dots, as in "{name[:80]}.{key[:80]}"')
    return {key: item for key, item in table(value, "the entry", keys).items() if item is not None}


def _read_topic(state: DesiredState, name: str, value: object) -> None:
    check_changeable(check_topic_name(name))
    for key, _, _ in _flatten(table(value, "the entry"), ()):
        if key in TOPIC_CONFIG_KEYS or key in ACCEPTED_KAFKA_KEYS:
            raise UsageError(f"the setting {key} belongs in the topic's configs table")
    entry = _entry(name, value, _TOPIC_KEYS)
    partitions, factor = (
        0 if entry.get(key, -1) in (-1, "-1") else integer(entry[key], key, 1, high)  # -1 is Kafka's "default"
        for key, high in (("partitions", MAX_PARTITIONS_PER_TOPIC), ("replication_factor", MAX_BROKERS))
    )
    state.topics[name] = TopicEntry(partitions, factor, _configs(state, entry.get("configs"), {}, for_topic=True))


def _read_user(state: DesiredState, name: str, value: object) -> None:
    if "password" in table(value, "the entry"):
        raise UsageError("a password cannot be written in this file; use password_file or password_env")
    entry = dict(_entry(check_user_name(name), value, (*_PASSWORD_KEYS, "password_overlap")))
    overlap = entry.pop("password_overlap", None)
    if overlap is None and "password_overlap" in table(value, "the entry"):
        raise UsageError("password_overlap is empty; write a duration such as 7d, or omit it for no overlap")
    overlap_ms = 0 if overlap is None else password_overlap_ms("password_overlap", _text(overlap, "password_overlap"))
    if len(entry) > 1:
        raise UsageError("password_file and password_env are mutually exclusive")
    for key, source in entry.items():
        if not isinstance(source, str) or not source.isprintable() or source in ("", "-"):
            raise UsageError(f"{key} must be the name of a file or variable")
        if key == "password_env" and not re.fullmatch(r"[A-Za-z_][A-Za-z0-9_.-]*", source):
            raise UsageError("password_env must be the name of an environment variable, without $")
    state.users[name] = UserEntry(**entry, overlap_ms=overlap_ms)


def _read_quota(state: DesiredState, name: str, value: object) -> None:
    entry, subject, limits = _entry(name, value, tuple(QUOTA_LIMITS)), canonical_subject(name), {}
    if subject in state.quotas:
        raise UsageError(f"{subject} is listed twice")
    for key, amount in entry.items():
        try:
            limits[key] = integer(parse_size(_text(amount, key)), key, 0, _MAX_NUMBER)
        except ConfigError as error:
            raise UsageError(f"{key}: {error.message}") from None
    state.quotas[subject] = limits


def _read_schema(state: DesiredState, name: str, value: object) -> None:
    if isinstance(table(value, "the entry").get("schema"), dict):
        raise UsageError("schema must be text; put it in quotes, or in a file")
    state.schemas[name] = schema_entries.read_entry(_entry(name, value, schema_entries.KEYS))


_READERS: Mapping[str, Callable[[DesiredState, str, object], None]] = {
    "topics": _read_topic,
    "users": _read_user,
    "quotas": _read_quota,
    "schemas": _read_schema,
}


def _configs(
    state: DesiredState, value: object, synonyms: Mapping[str, str], *, for_topic: bool = False
) -> dict[str, str]:
    configs: dict[str, str] = {}
    for name, parent, last_part in _flatten(table(value, "configs"), ()):
        key, item = synonyms.get(name, name), parent[last_part]
        if item is None:
            if _starts_any(key, RETENTION_KEYS):  # the default may delete records
                require_yaml_value(parent, last_part, name)
            # An unknown key may be a misplaced topic, which pruning would delete.
            if not _starts_any(key, (*TOPIC_CONFIG_KEYS, *ACCEPTED_KAFKA_KEYS)):
                raise UsageError(f"unknown setting {key[:100]!r} without a value; check its indentation")
            continue
        if key in configs:
            raise UsageError(f"{key[:100]} is set twice")
        configs[key] = ",".join(_text(part, key) for part in item) if isinstance(item, list) else _text(item, key)
    tiered = tiered_settings(normalize_tiered(configs)[1]) if for_topic else {}
    configs = {key: text for key, text in configs.items() if key not in tiered}
    configs, kafka_only = split_kafka_only(configs, ACCEPTED_KAFKA_KEYS)
    for key in kafka_only:
        if (warning := f"{key} is a Kafka-only setting, which apply checks but does not store") not in state.warnings:
            state.warnings.append(warning)
    return normalize_config(configs) | tiered


def _starts_any(key: str, settings: Iterable[str]) -> bool:
    """Whether `key` is one of the settings, or its leading parts."""
    return any(f"{setting}.".startswith(f"{key}.") for setting in settings)


def _flatten(values: Mapping[str, object], parents: tuple[str, ...]) -> Iterator[tuple[str, Mapping[str, object], str]]:
    """Join nested keys, because TOML reads an unquoted `retention.ms` as the key `ms` in a table `retention`.

    Yields the joined key, the innermost table, and the key in that table.
    """
    for key, value in values.items():
        if isinstance(value, dict) and value and len(parents) < _MAX_KEY_PARTS:
            yield from _flatten(value, (*parents, key))
        else:
            yield ".".join((*parents, key)), values, key


def _text(value: object, key: str) -> str:
    if not isinstance(value, str | int | float):
        raise wrong_type(key[:100], "text or a number", value)
    if isinstance(value, float) and value.is_integer():
        # Helm holds every number as a float, which rounds Java's Long.MAX_VALUE ("no limit") up by one.
        return str(2**63 - 1 if value == 2**63 else int(value))
    return str(value).lower() if isinstance(value, bool) else str(value)


def _acls(value: object) -> list[Acl]:
    written = table(value, "the entry", _ACL_KEYS)
    if written.get("deny", False) is not False:  # without a value, the rule would deny less, or even allow
        for key in written:
            require_yaml_value(written, key, key)
    entry = {key: item for key, item in written.items() if item is not None}
    if not isinstance(principal := entry.get("principal"), str):
        raise UsageError('principal is required, such as "User:alice"')
    operations = sorted({_OPERATION_NAMES.get(name.lower(), name) for name in _names(entry, "operations")})
    if not operations:
        raise UsageError('operations is required, such as ["read"]')
    for operation in operations:
        if operation not in OPERATIONS:
            raise UsageError(f"unknown operation {operation[:80]!r}{did_you_mean(operation, OPERATIONS)}")
    resources = [parse_resource(kind, name) for key, kind in _NAMED_RESOURCES.items() for name in _names(entry, key)]
    if entry.get("cluster") == "*":  # equivalent to `true`, but stored as another ACL
        resources.append(Resource(ResourceKind.CLUSTER, "*"))
    elif _flag(entry, "cluster"):
        resources.append(Resource(ResourceKind.CLUSTER, CLUSTER))
    if _flag(entry, "everything"):
        resources.append(Resource(ResourceKind.ALL, "*"))
    if not resources:
        raise UsageError(f"name a resource: {', '.join(_NAMED_RESOURCES)}, cluster or everything")
    if _flag(entry, "deny"):
        for key, kind in _NAMED_RESOURCES.items():
            check_denied_names(kind, _names(entry, key))
    for resource in resources:
        check_pattern(*resource)
    check_principal(principal, allow_wildcard=True)
    return build_acls(principal, operations, resources, allow=not _flag(entry, "deny"))


def _names(entry: Mapping[str, Any], key: str) -> list[str]:
    value = entry.get(key, [])
    if isinstance(value, str) and "," in value:
        raise UsageError(f'{key} has a comma; write a list, such as ["a", "b"], or ["a,b"] for one name with a comma')
    names = value if isinstance(value, list) else [value]
    for name in names:
        if not isinstance(name, str) or not name.isprintable():
            raise UsageError(f"{key} must be a list of names in quotes")
    if len(names := list(dict.fromkeys(names))) > MAX_ACLS:
        raise UsageError(_TOO_MANY_ACLS)
    return names


def _flag(entry: Mapping[str, Any], key: str) -> bool:
    if not isinstance(value := entry.get(key, False), bool):
        raise wrong_type(key, "true or false", value)
    return value


# -- writing ----------------------------------------------------------------------------------------------


def managed_configs(configs: Mapping[str, str]) -> dict[str, str]:
    """Drop the settings that only Kafka's API can change. They are neither exported nor reset."""
    tiered = tiered_settings(configs)
    return {key: value for key, value in sorted(configs.items()) if key in TOPIC_CONFIG_KEYS or key in tiered}


def state_document(cluster: ClusterMetadata, *, stored_names: bool = False) -> dict[str, Any]:
    """Describe a cluster in the file's format. Topics whose restore is incomplete are left out.

    With `stored_names`, spaces and accents in the names of ACLs and quotas stay escaped.
    """
    show: Callable[[str], str] = str if stored_names else as_typed
    return {
        "defaults": managed_configs(cluster.configs),
        "topics": {
            topic.name: {
                "partitions": topic.partitions,
                "replication_factor": topic.replication_factor,
                "configs": managed_configs(topic.configs),
            }
            for topic in sorted(cluster.topics, key=lambda topic: topic.name)
            if not topic.incomplete and topic.name not in CREATED_BY_BROKERS
        },
        "users": {name: {} for name in sorted(user.name for user in cluster.users)},
        "acls": _acl_entries(sorted(Acl(*astuple(acl)) for acl in cluster.acls), show),
        "quotas": {show(q.subject): q.limits for q in sorted(cluster.quotas, key=lambda quota: quota.subject)},
    }


def _acl_entries(acls: list[Acl], show: Callable[[str], str]) -> list[dict[str, Any]]:
    """Write one entry for all the resources of a kind on which a principal has the same operations."""
    operations: dict[tuple[str, bool, ResourceKind, str], list[str]] = {}
    for acl in acls:
        name = f"{acl.pattern}*" if acl.prefix else acl.pattern
        operations.setdefault((acl.principal, acl.allow, acl.resource_kind, name), []).append(str(acl.operation))
    keys = {kind: key for key, kind in _NAMED_RESOURCES.items()}
    entries: dict[object, dict[str, Any]] = {}
    for (principal, allow, kind, name), names in operations.items():
        group = principal, allow, kind, tuple(names), None if kind in keys else name
        entry = entries.setdefault(group, {"principal": principal, "operations": names})
        if kind in keys:
            entry.setdefault(keys[kind], []).append(show(name))
        elif kind is ResourceKind.CLUSTER:
            entry["cluster"] = True if name == CLUSTER else name
        else:
            entry["everything"] = True
        if not allow:
            entry["deny"] = True
    return list(entries.values())


def toml_text(document: Mapping[str, Any]) -> str:
    """Format the result of `state_document`."""
    blocks = [] if document["acls"] else ["acls = []"]

    def add(header: str, values: Mapping[str, Any]) -> None:
        lines = (f"{_key(key)} = {_toml_value(value)}" for key, value in values.items() if key != "configs")
        blocks.append("\n".join((header, *lines)))

    for section, content in document.items():
        if section == "acls":
            for entry in content:
                add("[[acls]]", entry)
        elif section == "defaults" or not content:
            add(f"[{section}]", content)
        else:
            for name, entry in content.items():
                add(f"[{entry_name(section, name)}]", entry)
                if entry.get("configs"):
                    add(f"[{entry_name(section, name)}.configs]", entry["configs"])
    return "\n\n".join(blocks) + "\n"


def _key(name: str) -> str:
    return name if re.fullmatch(r"[A-Za-z0-9_-]+", name) else _toml_value(name)


def _toml_value(value: object) -> str:
    """JSON is valid TOML here, unless it is limited to ASCII: TOML has no surrogate pairs."""
    if isinstance(value, dict):
        return f"{{ {', '.join(f'{_key(key)} = {_toml_value(item)}' for key, item in value.items())} }}"
    return escape_json(json.dumps(value, ensure_ascii=False))
