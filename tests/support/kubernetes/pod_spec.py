"""The fields of a pod specification that the stand-in for the kubelet implements. Any other field is an error."""

from __future__ import annotations

import re
from typing import Any, Literal

import msgspec

_UNITS = {"": 1, "m": 1e-3, "k": 1e3, "M": 1e6, "G": 1e9, "Ki": 1 << 10, "Mi": 1 << 20, "Gi": 1 << 30}


def quantity(text: str) -> float:
    number, unit = re.fullmatch(r"([\d.]+)(\w*)", text).groups()
    return float(number) * _UNITS[unit]


class Fields(msgspec.Struct, rename="camel", forbid_unknown_fields=True, frozen=True):
    pass


class Reference(Fields):
    """A Secret or ConfigMap, or one of its keys."""

    name: str
    key: str = ""
    optional: bool = False


class FieldReference(Fields):
    field_path: str
    api_version: Literal["v1"] = "v1"


class ValueSource(Fields):
    field_ref: FieldReference | None = None
    secret_key_ref: Reference | None = None
    config_map_key_ref: Reference | None = None


class Variable(Fields):
    name: str
    value: str = ""
    value_from: ValueSource | None = None


class VariableSource(Fields):
    secret_ref: Reference | None = None
    config_map_ref: Reference | None = None


class Item(Fields):
    path: str
    key: str = ""
    field_ref: FieldReference | None = None
    mode: int | None = None


class Files(Fields):
    """The files of a Secret, a ConfigMap or the downward API."""

    name: str = ""
    secret_name: str = ""
    items: tuple[Item, ...] = ()
    optional: bool = False
    default_mode: int = 0o644


class Token(Fields):
    path: str
    expiration_seconds: int


class Projection(Fields):
    secret: Files | None = None
    config_map: Files | None = None
    downward_api: Files | None = msgspec.field(default=None, name="downwardAPI")
    service_account_token: Token | None = None


class Projected(Fields):
    sources: tuple[Projection, ...]
    default_mode: int


class EmptyDirectory(Fields):
    medium: Literal["", "Memory"] = ""
    size_limit: str = ""


class Claim(Fields):
    claim_name: str


class Volume(Projection, kw_only=True):
    name: str
    projected: Projected | None = None
    empty_dir: EmptyDirectory | None = None
    persistent_volume_claim: Claim | None = None


class Mount(Fields):
    name: str
    mount_path: str
    read_only: bool = False


class HttpGet(Fields):
    port: int | str
    path: str
    scheme: Literal["HTTP"]


class Probe(Fields):
    http_get: HttpGet
    timeout_seconds: int
    period_seconds: int
    failure_threshold: int
    success_threshold: Literal[1]
    initial_delay_seconds: int = 0
    termination_grace_period_seconds: int | None = None


class Seccomp(Fields):
    type: Literal["RuntimeDefault"]  # Docker applies its default profile.


class Identity(Fields):
    run_as_user: int | None = None
    run_as_group: int | None = None
    run_as_non_root: bool | None = None
    seccomp_profile: Seccomp | None = None


class PodSecurity(Identity):
    fs_group: int | None = None
    fs_group_change_policy: Literal["Always", "OnRootMismatch"] = "Always"


class Capabilities(Fields):
    drop: tuple[str, ...] = ()


class ContainerSecurity(Identity):
    capabilities: Capabilities = Capabilities()
    read_only_root_filesystem: bool = False
    allow_privilege_escalation: bool = True


class Port(Fields):
    container_port: int
    protocol: Literal["TCP"]
    name: str = ""


class Resources(Fields):
    requests: Any = None  # For the scheduler.
    limits: dict[Literal["cpu", "memory"], str] = {}


class Container(Fields):
    name: str
    image: str
    image_pull_policy: Literal["IfNotPresent", "Never"]
    termination_message_path: str
    termination_message_policy: str
    command: tuple[str, ...] = ()
    args: tuple[str, ...] = ()
    env: tuple[Variable, ...] = ()
    env_from: tuple[VariableSource, ...] = ()
    ports: tuple[Port, ...] = ()
    resources: Resources = msgspec.field(default_factory=Resources)
    volume_mounts: tuple[Mount, ...] = ()
    security_context: ContainerSecurity = ContainerSecurity()
    readiness_probe: Probe | None = None
    liveness_probe: Probe | None = None


class PodSpec(Fields):
    containers: tuple[Container]
    """Exactly one, because containers have a network namespace each."""
    restart_policy: Literal["Always", "OnFailure", "Never"]
    termination_grace_period_seconds: int
    dns_policy: Literal["ClusterFirst"]
    enable_service_links: Literal[False]
    node_name: str
    service_account_name: str
    init_containers: tuple[Container, ...] = ()
    volumes: tuple[Volume, ...] = ()
    security_context: PodSecurity = PodSecurity()
    hostname: str = ""
    subdomain: str = ""
    share_process_namespace: bool = False
    """Ignored: the command runs as process 1, which differs only for the signals that it does not handle."""
    # The API server and the scheduler implement the rest.
    service_account: Any = None
    automount_service_account_token: Any = None
    scheduler_name: Any = None
    priority: Any = None
    preemption_policy: Any = None
    tolerations: Any = None
    affinity: Any = None
    node_selector: Any = None
    topology_spread_constraints: Any = None
