"""The generated files of the Helm chart. `python tools/write_docs.py` writes them.

The schema is generated so that `config` accepts exactly the broker's settings. The alerts are copied because a chart
cannot read files outside its directory.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from flyq.app.config import KEYS
from flyq.app.kubernetes.run_files import RESERVED
from flyq.model.limits import MAX_BROKERS

Schema = dict[str, Any]

ROOT = Path(__file__).parents[1]
TEXT: Schema = {"type": "string"}
BOOLEAN: Schema = {"type": "boolean"}
SCALAR: Schema = {"type": ["string", "number", "boolean"]}
ANY_OBJECT: Schema = {"type": "object"}


def record(*, required: bool = False, **properties: Schema) -> Schema:
    """Return an object that rejects other keys."""
    schema = {"type": "object", "additionalProperties": False, "properties": properties}
    return schema | ({"required": list(properties)} if required else {})


def section(**properties: Schema) -> Schema:
    """Return an object whose keys all have defaults. Helm removes a key that is set to null, which must not pass."""
    return record(required=True, **properties)


def mapping(values: Schema) -> Schema:
    return {"type": "object", "additionalProperties": values}


def array(items: Schema) -> Schema:
    return {"type": "array", "items": items}


def integer(minimum: int, maximum: int = 2**31 - 1) -> Schema:
    return {"type": "integer", "minimum": minimum, "maximum": maximum}


def choice(*values: object) -> Schema:
    return {"enum": list(values)}


def pattern(regex: str) -> Schema:
    return {"type": "string", "pattern": f"^({regex})$"}


NAME = pattern(r"[a-z0-9]([-a-z0-9.]*[a-z0-9])?")
OPTIONAL_NAME = pattern(r"([a-z0-9]([-a-z0-9.]*[a-z0-9])?)?")
QUANTITY = {"type": ["string", "number"], "pattern": r"^[0-9]+(\.[0-9]+)?(m|[kMGTPE]|[KMGTPE]i)?$"}
AMOUNTS = record(cpu=QUANTITY, memory=QUANTITY, **{"ephemeral-storage": QUANTITY})
RESOURCES = record(requests=AMOUNTS, limits=AMOUNTS)


def scheduling() -> dict[str, Schema]:
    """Return the values that are passed on to the pod specification."""
    requirements = array(record(key=TEXT, operator=TEXT, values=array(TEXT)))
    selector = record(matchLabels=mapping(TEXT), matchExpressions=requirements)
    node = record(matchExpressions=requirements, matchFields=requirements)
    pod = record(
        labelSelector=selector, namespaceSelector=selector, namespaces=array(TEXT), topologyKey=TEXT,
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
        maxSkew=integer(1), minDomains=integer(1), topologyKey=TEXT, whenUnsatisfiable=TEXT, labelSelector=selector,
        matchLabelKeys=array(TEXT), nodeAffinityPolicy=TEXT, nodeTaintsPolicy=TEXT,
    )  # fmt: skip
    user = {"type": ["integer", "null"], "minimum": 1}
    return {
        "spread": choice("preferred", "required"),
        "nodeSelector": mapping(TEXT),
        "tolerations": array(record(key=TEXT, operator=TEXT, value=TEXT, effect=TEXT, tolerationSeconds=integer(0))),
        "affinity": record(nodeAffinity=nodes, podAffinity=pods, podAntiAffinity=pods),
        "topologySpreadConstraints": array(constraint),
        "priorityClassName": OPTIONAL_NAME,
        "podLabels": mapping(TEXT),
        "podAnnotations": mapping(TEXT),
        "podSecurityContext": record(runAsUser=user, runAsGroup=user, fsGroup=user, supplementalGroups=array(user)),
    }


def broker_config() -> Schema:
    sections: dict[str, dict[str, Schema]] = {}
    for key in KEYS:
        if not key.startswith(RESERVED):
            name, _, field = key.partition(".")
            sections.setdefault(name, {})[field] = array(TEXT) if key == "listen.principals" else SCALAR
    return record(**{name: record(**fields) for name, fields in sections.items()})


def jobs() -> dict[str, Schema]:
    names = array(TEXT)
    acl = record(
        principal=TEXT, operations=names, topics=names, groups=names, users=names, transactional_ids=names,
        cluster=BOOLEAN, everything=BOOLEAN, deny=BOOLEAN,
    )  # fmt: skip
    content = record(
        defaults=mapping(SCALAR),
        topics=mapping(record(partitions=integer(1), replication_factor=integer(1), configs=mapping(SCALAR))),
        users=mapping(record(password_file=TEXT)),
        acls=array(acl),
        quotas=mapping(mapping(SCALAR)),
    )
    return {
        "backup": section(
            enabled=BOOLEAN, schedule=TEXT, location=TEXT, keep=integer(0), keepFor=TEXT, existingSecret=OPTIONAL_NAME,
            existingClaim=OPTIONAL_NAME, serviceAccountName=OPTIONAL_NAME, resources=RESOURCES,
            env=mapping({"type": ["string", "boolean"]}),
        ),
        "apply": section(
            content=content, file=TEXT, prune=array(choice(*content["properties"])), secrets=array(NAME),
            resources=RESOURCES,
        ),
    }  # fmt: skip


def values_schema() -> str:
    port = integer(1, 65_535)
    schema = section(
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
        tls=section(existingSecret=OPTIONAL_NAME),
        external=section(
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
