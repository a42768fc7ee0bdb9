"""The generated files of the Helm chart. `python tools/write_docs.py` writes them.

The schema is generated so that `config` accepts exactly the broker's settings. The alerts are copied because a chart
cannot read files outside its directory.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from flyq.app.config import KEYS
from flyq.app.config_oauth import OAUTH_KEYS
from flyq.app.kubernetes.run_files import RESERVED, SERVICE_ACCOUNTS
from flyq.model.limits import MAX_BROKERS

Schema = dict[str, Any]

ROOT = Path(__file__).parents[1]
TEXT: Schema = {"type": "string"}
BOOLEAN: Schema = {"type": "boolean"}
SCALAR: Schema = {"type": ["string", "number", "boolean"]}
ANY_OBJECT: Schema = {"type": "object"}


def record(**properties: Schema) -> Schema:
    """Return an object that rejects other keys."""
    return {"type": "object", "additionalProperties": False, "properties": properties}


def section(optional: dict[str, Schema] | None = None, /, **properties: Schema) -> Schema:
    """Return an object whose keys have defaults. Helm removes a key that is set to null, which must not pass.

    Keys that a released chart lacks must be `optional`, because `helm upgrade --reuse-values` adds no defaults.
    """
    return record(**properties, **optional or {}) | {"required": list(properties)}


def mapping(values: Schema) -> Schema:
    return {"type": "object", "additionalProperties": values}


def array(items: Schema) -> Schema:
    return {"type": "array", "items": items}


def named(**properties: Schema) -> Schema:
    """Return entries that are either a map by name, or a list in which each has a `name`."""
    return mapping(record(**properties)) | array(section(properties, name=TEXT)) | {"type": ["object", "array"]}


def integer(minimum: int, maximum: int = 2**31 - 1) -> Schema:
    return {"type": "integer", "minimum": minimum, "maximum": maximum}


def choice(*values: object) -> Schema:
    return {"enum": list(values)}


def pattern(regex: str) -> Schema:
    return {"type": "string", "pattern": f"^({regex})$"}


NAME = pattern(r"[a-z0-9]([-a-z0-9.]*[a-z0-9])?")
OPTIONAL_NAME = pattern(r"([a-z0-9]([-a-z0-9.]*[a-z0-9])?)?")
QUANTITY = {"type": ["string", "number"], "pattern": r"^[0-9]+(\.[0-9]+)?(m|[kMGTPE]|[KMGTPE]i)?$"}
AMOUNT = QUANTITY | {"pattern": f"{QUANTITY['pattern']}|^$"}
AMOUNTS = record(cpu=AMOUNT, memory=AMOUNT, **{"ephemeral-storage": AMOUNT})
RESOURCES = record(requests=AMOUNTS, limits=AMOUNTS)
REQUIREMENTS = array(record(key=TEXT, operator=TEXT, values=array(TEXT)))
SELECTOR = record(matchLabels=mapping(TEXT), matchExpressions=REQUIREMENTS)
CIDR = pattern("[0-9a-fA-F.:]+/[0-9]{1,3}")
PEERS = array(
    record(podSelector=SELECTOR, namespaceSelector=SELECTOR, ipBlock=section({"except": array(CIDR)}, cidr=CIDR))
)
EXTRAS = {
    "extraEnv": array(section({"value": TEXT, "valueFrom": ANY_OBJECT}, name=TEXT)),
    "extraEnvFrom": array(record(prefix=TEXT, secretRef=ANY_OBJECT, configMapRef=ANY_OBJECT)),
    "extraVolumes": array(ANY_OBJECT | {"required": ["name"]}),
    "extraVolumeMounts": array(ANY_OBJECT | {"required": ["name", "mountPath"]}),
}


def scheduling() -> dict[str, Schema]:
    """Return the values that are passed on to the pod specification."""
    node = record(matchExpressions=REQUIREMENTS, matchFields=REQUIREMENTS)
    pod = record(
        labelSelector=SELECTOR, namespaceSelector=SELECTOR, namespaces=array(TEXT), topologyKey=TEXT,
        matchLabelKeys=array(TEXT), mismatchLabelKeys=array(TEXT),
    )  # fmt: skip
    pods = record(
        requiredDuringSchedulingIgnoredDuringExecution=array(pod),
        preferredDuringSchedulingIgnoredDuringExecution=array(record(weight=integer(1, 100), podAffinityTerm=pod)),
    )
    nodes = record(
        requiredDuringSchedulingIgnoredDuringExecution=record(nodeSelectorTerms=array(node)),
        preferredDuringSchedulingIgnoredDuringExecution=array(record(weight=integer(1, 100), preference=node)),
    )
    constraint = record(
        maxSkew=integer(1), minDomains=integer(1), topologyKey=TEXT, whenUnsatisfiable=TEXT, labelSelector=SELECTOR,
        matchLabelKeys=array(TEXT), nodeAffinityPolicy=TEXT, nodeTaintsPolicy=TEXT,
    )  # fmt: skip
    user = {"type": ["integer", "null"], "minimum": 1}
    optional = user | {"type": ["integer", "null", "string"], "maxLength": 0}
    return {
        "spread": choice("preferred", "required"),
        "nodeSelector": mapping(TEXT),
        "tolerations": array(record(key=TEXT, operator=TEXT, value=TEXT, effect=TEXT, tolerationSeconds=integer(0))),
        "affinity": record(nodeAffinity=nodes, podAffinity=pods, podAntiAffinity=pods),
        "topologySpreadConstraints": array(constraint),
        "priorityClassName": OPTIONAL_NAME,
        "podLabels": mapping(TEXT),
        "podAnnotations": mapping(TEXT),
        "podSecurityContext": record(
            runAsUser=optional, runAsGroup=optional, fsGroup=optional, supplementalGroups=array(user)
        ),
    }


def broker_config() -> Schema:
    sections: dict[str, dict[str, Schema]] = {}
    for key in KEYS:
        if not key.startswith(RESERVED):
            name, _, field = key.partition(".")
            sections.setdefault(name, {})[field] = array(TEXT) if key == "listen.principals" else SCALAR
    required = {"issuer": TEXT, "audience": array(TEXT), "principals": array(TEXT)}
    optional = {key: SCALAR for key in OAUTH_KEYS if key not in required} | {SERVICE_ACCOUNTS: BOOLEAN}
    optional["audience_claim"] = array(TEXT) | {"type": ["string", "array"]}
    providers = mapping(section(optional, **required))
    return record(**{name: record(**fields) for name, fields in sections.items()}, oauth=providers)


def jobs() -> dict[str, Schema]:
    names = array(TEXT)
    acl = record(
        principal=TEXT, operations=names, topics=names, groups=names, users=names, transactional_ids=names,
        cluster=BOOLEAN, everything=BOOLEAN, deny=BOOLEAN,
    )  # fmt: skip
    content = record(
        defaults=mapping(SCALAR),
        topics=named(partitions=integer(-1), replication_factor=integer(-1), configs=mapping(SCALAR)),
        users=named(password_file=TEXT, password_env=TEXT, password_overlap=TEXT),
        acls=array(acl),
        quotas=mapping(mapping(SCALAR)),
        schemas=mapping(record(file=TEXT, schema=TEXT, type=TEXT, compatibility=TEXT, references={"type": "object"})),
    )
    prunable = [name for name in content["properties"] if name != "schemas"]
    job = EXTRAS | dict.fromkeys(("labels", "annotations", "podLabels", "podAnnotations"), mapping(TEXT))
    return {
        "backup": section(
            job | {"activeDeadlineSeconds": integer(0), "startingDeadlineSeconds": integer(0), "restoreArgs": names}
            | {"standbySchedule": TEXT},
            enabled=BOOLEAN, schedule=TEXT, location=TEXT, keep=integer(0), keepFor=TEXT, existingSecret=OPTIONAL_NAME,
            existingClaim=OPTIONAL_NAME, serviceAccountName=OPTIONAL_NAME, resources=RESOURCES,
            env=mapping({"type": ["string", "boolean"]}),
        ),
        "apply": section(
            job | {"pruneUnmanaged": BOOLEAN},
            content=content, file=TEXT, prune=array(choice(*prunable)), secrets=array(NAME),
            resources=RESOURCES,
        ),
    }  # fmt: skip


def values_schema() -> str:
    port = integer(1, 65_535)
    schema = section(
        EXTRAS | {
            "initialVoters": choice(0, 1, 3, 5),
            "rackNodeLabel": pattern("[-A-Za-z0-9_./]*"),
            "serviceAccountAnnotations": mapping(TEXT),
            "dnsCacheSeconds": integer(0, 3600),
            "networkPolicy": record(enabled=BOOLEAN, clients=PEERS, externalClients=PEERS),
        },
        replicas=integer(1, MAX_BROKERS),
        voters=choice(0, 1, 3, 5),
        image=section(
            repository=pattern(r"\S+"), tag={"type": ["string", "integer"]},
            pullPolicy=choice("Always", "IfNotPresent", "Never"), pullSecrets=array(NAME),
        ),
        resources=RESOURCES,
        storage=section(size={**QUANTITY, "type": "string"}, className=OPTIONAL_NAME),
        config=broker_config(),
        kafka=section(enabled=BOOLEAN),
        tls=section({"caKeyOnVolumes": choice("auto", True, False)}, existingSecret=OPTIONAL_NAME),
        external=section(
            {"loadBalancerSourceRanges": array(CIDR)},
            enabled=BOOLEAN, type=choice("LoadBalancer", "NodePort", "ClusterIP"),
            host=pattern(r"([-a-z0-9.]|\{ordinal\})*"), port=port, kafkaPort=port, existingSecret=OPTIONAL_NAME,
            annotations=mapping(TEXT),
        ),
        metrics=section(enabled=BOOLEAN, interval=pattern("[0-9]+[smh]"), alerts=BOOLEAN, labels=mapping(TEXT)),
        **jobs(),
        **scheduling(),
        disruptionBudget=section(enabled=BOOLEAN),
        terminationGracePeriodSeconds=integer(60),
        clusterDomain=NAME,
        fullnameOverride=OPTIONAL_NAME,
    )  # fmt: skip
    # Helm passes `global` to a chart that is a dependency of another.
    schema["properties"]["global"] = ANY_OBJECT
    header = {"$schema": "http://json-schema.org/draft-07/schema#", "$comment": "Generated by tools/write_chart.py"}
    properties = ",\n".join(
        f"  {json.dumps(key)}: {json.dumps(value)}" for key, value in schema.pop("properties").items()
    )
    return f'{json.dumps(header | schema)[:-1]}, "properties": {{\n{properties}\n}}}}\n'


def alerts() -> str:
    original = (ROOT / "deploy/prometheus/alerts.yml").read_text()
    return f"# Generated from deploy/prometheus/alerts.yml by tools/write_docs.py. Do not edit.\n{original}"


FILES = {"deploy/helm/flyq/values.schema.json": values_schema, "deploy/helm/flyq/files/alerts.yml": alerts}
