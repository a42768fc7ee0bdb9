"""A pod's settings, which the chart passes in the environment, and the names and ids derived from them. No I/O."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal

import msgspec

from flyq.app.config import DEFAULT_PORT, KAFKA_PORT
from flyq.app.config_cluster import PEER_PORT, RAFT_PORT, Member
from flyq.model.errors import ConfigError
from flyq.model.limits import MAX_BROKERS, MAX_NODE_ID

SETTINGS_VARIABLE = "FLYQ_KUBERNETES"
_ID_STEP = 100
"""A removed broker's id cannot be used again, so its pod's next broker has an id that is higher by this much."""


class Ports(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The container's ports, which are the same in every pod."""

    probes: int = 7170
    client: int = DEFAULT_PORT
    peer: int = PEER_PORT
    raft: int = RAFT_PORT
    kafka: int = KAFKA_PORT
    external: int = 7181
    external_kafka: int = 9094


class External(msgspec.Struct, frozen=True, forbid_unknown_fields=True, rename="camel"):
    """The addresses for clients outside Kubernetes. With `NodePort`, each pod adds its ordinal to the ports."""

    type: Literal["LoadBalancer", "NodePort", "ClusterIP"]
    host: str
    port: int
    kafka_port: int
    tls_directory: str = ""


class Release(msgspec.Struct, frozen=True, forbid_unknown_fields=True, rename="camel"):
    """The settings that all pods share. In host names, `{ordinal}` stands for a pod's ordinal.

    Attributes:
        name: The StatefulSet's name, which is also the prefix of the Secrets' names.
        voters: The number of founding voters. The StatefulSet's annotation has the number that is wanted now.
        host: A pod's DNS name.
        names: Further host names for the certificates.
        tls_directory: The mounted Secret with the certificate for clients; empty to use the cluster's own CA.
        dns_cache_seconds: How long a replaced pod's name may still resolve to its old address.
        rack_label: The node label that gives a broker's rack; empty to use the pod's own zone label.
        ca_key_on_volumes: Whether volumes keep the CA's key, so that a deleted Secret can be recreated with it.
            None leaves that to `Cluster.key_on_volumes`.
        config: Broker settings by section, as in `flyq.toml`.
        bind: The address to listen on; empty for all addresses.
    """

    name: str
    namespace: str
    voters: Literal[1, 3, 5]
    host: str
    names: tuple[str, ...] = ()
    kafka: bool = True
    tls_directory: str = ""
    external: External | None = None
    metrics_token: bool = False
    grace_seconds: int = 1800
    config: dict[str, dict[str, object]] = {}
    bind: str = ""
    ports: Ports = Ports()
    volume: str = "/var/lib/flyq"
    run_directory: str = "/run/flyq"
    account_directory: str = "/var/run/secrets/kubernetes.io/serviceaccount"
    dns_cache_seconds: int = 0
    rack_label: str = ""
    ca_key_on_volumes: bool | None = None

    def secret(self, kind: Literal["cluster", "admin", "authority", "metrics"]) -> str:
        return f"{self.name}-{kind}"

    def host_of(self, ordinal: int) -> str:
        return with_ordinal(self.host, ordinal)

    def member(self, broker_id: int) -> Member:
        return Member(broker_id, self.host_of(ordinal_of(broker_id)), self.ports.peer, self.ports.raft)

    @property
    def founder_ids(self) -> tuple[int, ...]:
        return tuple(range(1, self.voters + 1))


class Pod(msgspec.Struct, frozen=True):
    """One pod. `revision` identifies the version of the StatefulSet's template from which it was created."""

    release: Release
    ordinal: int
    address: str = ""
    revision: str = ""
    node: str = ""
    zone: str = ""
    uid: str = ""

    @property
    def name(self) -> str:
        return f"{self.release.name}-{self.ordinal}"

    @property
    def claim(self) -> str:
        return f"data-{self.name}"

    @property
    def exec_command(self) -> str:
        return f"kubectl exec -n {self.release.namespace} {self.name} --"

    @property
    def is_founder(self) -> bool:
        return self.ordinal < self.release.voters

    @property
    def broker_ids(self) -> range:
        """The ids that this pod's successive brokers take."""
        return range(self.ordinal + 1, MAX_NODE_ID + 1, _ID_STEP)

    @property
    def bind(self) -> str:
        return with_ordinal(self.release.bind, self.ordinal) or ("::" if ":" in self.address else "0.0.0.0")

    @property
    def data_dir(self) -> str:
        return f"{self.release.volume}/data"


def with_ordinal(template: str, ordinal: int) -> str:
    return template.replace("{ordinal}", str(ordinal))


def ordinal_of(broker_id: int) -> int:
    return (broker_id - 1) % _ID_STEP


def read_pod(env: Mapping[str, str]) -> Pod:
    """Parse the variables that the chart sets. Raises `ConfigError`."""
    if SETTINGS_VARIABLE not in env:
        raise ConfigError(f"{SETTINGS_VARIABLE} is not set; this command runs only in a pod of the Helm chart")
    try:
        release = msgspec.json.decode(env[SETTINGS_VARIABLE], type=Release)
    except msgspec.DecodeError as error:
        raise ConfigError(f"{SETTINGS_VARIABLE}: {error}; use the chart and the image of the same release") from None
    name = env.get("POD_NAME", "")
    prefix, _, ordinal = name.rpartition("-")
    if prefix != release.name or ordinal not in map(str, range(MAX_BROKERS)):
        raise ConfigError(
            f"POD_NAME must be {release.name}-0 to {release.name}-{MAX_BROKERS - 1}, not {name[:100]!r}; a cluster "
            f"can have at most {MAX_BROKERS} brokers"
        )
    fields = (env.get(variable, "") for variable in ("POD_IP", "POD_REVISION", "POD_NODE", "POD_ZONE", "POD_UID"))
    return Pod(release, int(ordinal), *fields)
