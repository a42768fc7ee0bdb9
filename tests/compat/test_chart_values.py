"""The previous chart's values are still accepted with the same effect, and every chart's volumes can be upgraded."""

from __future__ import annotations

import copy
import json
import math
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from flyq.app.kubernetes.pod import read_pod
from flyq.app.kubernetes.run_files import user_settings
from tests.compat.versions import (
    CURRENT,
    PREVIOUS,
    TRANSACTION_RELEASES,
    Version,
    on_releases,
)
from tests.support.commands import CHECKOUT
from tests.support.deployment.chart import PROVIDER, render, template

pytestmark = pytest.mark.slow

RESOURCES = {"requests": {"cpu": "2", "memory": "3Gi"}, "limits": {"memory": "4Gi"}}
ZONE = {"matchExpressions": [{"key": "zone", "operator": "In", "values": ["a"]}]}
CHANGED: dict[str, Any] = {
    "replicas": 6,
    "voters": 5,
    "image": {"repository": "example.test/flyq", "tag": "mine", "pullPolicy": "Always", "pullSecrets": ["registry"]},
    "resources": RESOURCES,
    "storage": {"size": "20Gi", "className": "fast"},
    "config": {"log": {"retention_ms": 1000}, "limits": {"max_transaction_timeout_ms": 3_600_000}},
    "tls": {"existingSecret": "inside"},
    "external": {
        "enabled": True,
        "type": "NodePort",
        "host": "nodes.example.test",
        "port": 32100,
        "kafkaPort": 32200,
        "existingSecret": "outside",
        "annotations": {"name": "broker-{ordinal}"},
    },
    "metrics": {"enabled": True, "interval": "1m", "alerts": True, "labels": {"release": "prometheus"}},
    "backup": {
        "enabled": True,
        "schedule": "0 * * * *",
        "location": "/backup/flyq",
        "keep": 14,
        "keepFor": "30d",
        "existingSecret": "bucket",
        "existingClaim": "backups",
        "serviceAccountName": "backup",
        "env": {"AWS_REGION": "eu-west-1"},
        "resources": RESOURCES,
    },
    "apply": {
        "content": {"users": {"shop": {"password_file": "/secrets/shop/password"}}, "acls": []},
        "prune": ["users"],
        "secrets": ["shop"],
        "resources": RESOURCES,
    },
    "spread": "required",
    "nodeSelector": {"disk": "ssd"},
    "tolerations": [{"key": "dedicated", "operator": "Exists"}],
    "affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [ZONE]}}},
    "topologySpreadConstraints": [{"maxSkew": 2, "topologyKey": "rack", "whenUnsatisfiable": "DoNotSchedule"}],
    "priorityClassName": "high",
    "podLabels": {"team": "payments"},
    "podAnnotations": {"owner": "payments"},
    "podSecurityContext": {"runAsUser": 2000, "runAsGroup": 2001, "fsGroup": 2002},
    "terminationGracePeriodSeconds": 600,
    "clusterDomain": "example.test",
    "fullnameOverride": "queue",
}
ALTERNATIVES: dict[str, Any] = {
    "kafka": {"enabled": False},
    "apply": {"file": "[topics.orders]"},
    "disruptionBudget": {"enabled": False},
}
"""The values that conflict with those in `CHANGED`, or hide their effect."""
EXTRAS = {
    "extraEnv": [{"name": "TZ", "value": "UTC"}],
    "extraEnvFrom": [{"configMapRef": {"name": "extra"}}],
    "extraVolumes": [{"name": "extra", "emptyDir": {}}],
    "extraVolumeMounts": [{"name": "extra", "mountPath": "/extra"}],
}
JOB = {key: {"job": key} for key in ("labels", "annotations", "podLabels", "podAnnotations")}
FURTHER: dict[str, Any] = EXTRAS | {
    "initialVoters": 3,
    "rackNodeLabel": "rack",
    "dnsCacheSeconds": 5,
    "tls": {"caKeyOnVolumes": True},
    "external": {"enabled": True, "host": "b{ordinal}.example.test", "loadBalancerSourceRanges": ["203.0.113.0/24"]},
    "networkPolicy": {
        "enabled": True,
        "clients": [{"podSelector": {"matchLabels": {"app": "shop"}}}],
        "externalClients": [{"ipBlock": {"cidr": "203.0.113.0/24"}}],
    },
    "backup": {
        **CHANGED["backup"],
        **JOB,
        "activeDeadlineSeconds": 60,
        "startingDeadlineSeconds": 30,
        "restoreArgs": ["--replace"],
    },
    "apply": {**CHANGED["apply"], **JOB, "pruneUnmanaged": True},
}
SETTINGS: dict[str, Any] = {
    "serviceAccountAnnotations": {"role": "tiered"},
    "config": {
        "storage": {"journal_bytes": 0},
        "limits": {"offsets_retention_ms": "30d"},
        "oauth": {
            "pods": PROVIDER | {"service_accounts": True},
            "sso": PROVIDER | {"issuer": "https://sso.test", "jwks_url": "https://sso.test/keys"},
        },
    },
}
STANDBY: dict[str, Any] = {
    "fullnameOverride": "queue",
    "config": {"broker": {"follower_reads": True}, "oauth": {"sso": PROVIDER | {"allow_unverified_email": True}}},
    "backup": CHANGED["backup"] | {"standbySchedule": "*/5 * * * *"},
}
SCHEMAS: dict[str, Any] = {
    "apply": {
        "content": {"schemas": {"orders-value": {"type": "avro", "schema": '"string"', "compatibility": "FULL"}}}
    },
}
TYPE_OF_KEYWORD = {"items": "array", "maxLength": "string"}


def chart(version: Version) -> str:
    return str((CHECKOUT if version is CURRENT else version.root) / "deploy/helm/flyq")


def schema(version: Version) -> dict[str, Any]:
    return json.loads(Path(chart(version), "values.schema.json").read_text())


def restrictions(old: Any, new: Any, path: str = "") -> Iterator[str]:
    """Yield the places where the `new` schema may refuse a value that the `old` one accepts."""
    if not isinstance(old, dict) or not isinstance(new, dict):
        if old is not False and new is not True and old != new:
            yield path
        return
    for name, rules in old.get("properties", {}).items():
        found = new.get("properties", {}).get(name, new.get("additionalProperties", True))
        yield from restrictions(rules, found, f"{path}.{name}")
    for keyword, rule in new.items():
        if keyword in TYPE_OF_KEYWORD and "type" in old and TYPE_OF_KEYWORD[keyword] not in old["type"]:
            continue  # it restricts only a type that was refused before
        if keyword in ("items", "additionalProperties"):
            yield from restrictions(old.get(keyword, True), rule, f"{path}.*")
        elif keyword not in ("properties", "$comment") and not is_as_wide(keyword, old.get(keyword), rule):
            yield f"{path}: {keyword}"


def is_as_wide(keyword: str, old: Any, new: Any) -> bool:
    if keyword == "required":  # `helm upgrade --reuse-values` does not add the new chart's defaults
        return set(new) <= set(old or ())
    if keyword in ("type", "enum") and old is not None:
        old, new = ([rule] if isinstance(rule, str) else rule for rule in (old, new))
        return set(old) <= set(new)
    if keyword == "pattern" and new.startswith(f"{old}|"):
        return True
    if keyword == "minimum":
        return new <= (-math.inf if old is None else old)
    if keyword == "maximum":
        return new >= (math.inf if old is None else old)
    return old == new


def test_the_schema_accepts_all_released_values(previous: Version) -> None:
    assert sorted(restrictions(schema(previous), schema(CURRENT))) == []


def test_a_stricter_schema_is_detected(previous: Version) -> None:
    stricter = schema(previous)
    values = stricter["properties"]
    del values["config"]["properties"]["log"]["properties"]["flush_ms"]
    values["replicas"]["maximum"] -= 1
    values["voters"]["enum"].pop()
    values["tolerations"]["items"]["required"] = ["key"]
    assert sorted(restrictions(schema(previous), stricter)) == [
        ".config.log.flush_ms",
        ".replicas: maximum",
        ".tolerations.*: required",
        ".voters: enum",
    ]
    assert not list(restrictions(stricter, schema(previous)))


def contains(new: Any, old: Any) -> bool:
    """Return whether `new` has all of `old`. Further fields and list items are allowed."""
    if isinstance(old, dict) and isinstance(new, dict):
        return all(key in new and contains(new[key], value) for key, value in old.items())
    if isinstance(old, list) and isinstance(new, list):
        return all(any(contains(candidate, item) for candidate in new) for item in old)
    if isinstance(old, str) and isinstance(new, str) and old.startswith('{"'):
        return contains(json.loads(new), json.loads(old))
    return new == old


@pytest.mark.privileged
@pytest.mark.parametrize(
    "values",
    [{}, {"replicas": 1}, CHANGED, ALTERNATIVES, CHANGED | FURTHER, SETTINGS, STANDBY, SCHEMAS],
    ids=["default", "single", "changed", "alternatives", "further", "settings", "standby", "schemas"],
)
def test_released_values_render_the_same_objects(previous: Version, values: dict[str, Any]) -> None:
    assert_same_objects(previous, values)


def assert_same_objects(previous: Version, values: dict[str, Any]) -> None:
    old = render({"image": {"tag": CURRENT.name}} | values, chart=chart(previous))
    new = render(values)
    assert new.keys() == old.keys()
    for name, found in old.items():
        if found["kind"] == "PrometheusRule":  # the alerts follow the code, not the values
            del found["spec"]
        elif found["kind"] == "StatefulSet":  # the API server refuses an upgrade that changes these fields
            for field in ("selector", "serviceName", "podManagementPolicy", "volumeClaimTemplates"):
                assert new[name]["spec"][field] == found["spec"][field]
        assert contains(new[name], found), f"{name}\nreleased: {found}\ncurrent: {new[name]}"


@pytest.mark.heavy
@pytest.mark.privileged
def test_the_compared_values_include_every_released_value(previous: Version) -> None:
    """Each key of the release's values.yaml must affect one of the compared renderings."""
    released = schema(previous)
    outputs = [(values, template(values, chart=chart(previous)).stdout) for values in (CHANGED, ALTERNATIVES)]

    def has_effect(values: dict[str, Any], output: str, section: str, key: str | None) -> bool:
        without = copy.deepcopy(values)
        removed = without.get(section, {}).pop(key, None) if key else without.pop(section, None)
        return removed is not None and template(without, chart=chart(previous)).stdout != output

    for section in released["required"]:
        for key in released["properties"][section].get("required", [None]):
            assert any(has_effect(values, output, section, key) for values, output in outputs), (section, key)


@pytest.mark.privileged
def test_the_current_image_reads_the_settings_of_the_released_chart(previous: Version) -> None:
    [container] = render(CHANGED, chart=chart(previous))["StatefulSet/queue"]["spec"]["template"]["spec"]["containers"]
    env = {variable["name"]: variable.get("value", "") for variable in container["env"]}
    pod = read_pod(env | {"POD_NAME": "queue-4"})
    assert pod.release.host_of(4) == "queue-4.queue-headless.data.svc.example.test" and pod.is_founder
    assert user_settings(pod) == {"log.retention_ms": 1000, "limits.max_transaction_timeout_ms": 3_600_000}


@pytest.mark.privileged
def test_an_upgrade_that_reuses_the_released_defaults_gets_the_new_ones(previous: Version, tmp_path: Path) -> None:
    reusing = shutil.copytree(chart(CURRENT), tmp_path / "flyq")
    shutil.copy(f"{chart(previous)}/values.yaml", reusing)
    assert render(CHANGED, chart=str(reusing)) == render(CHANGED)


@pytest.mark.extended_except("0.3.0", PREVIOUS)
@on_releases(*TRANSACTION_RELEASES)
@pytest.mark.privileged
@pytest.mark.parametrize(("installed", "wanted"), [(1, 3), (5, 3)])
def test_the_voters_change_after_an_upgrade(release: Version, tmp_path: Path, installed: int, wanted: int) -> None:
    upgrading = str(shutil.copytree(chart(CURRENT), tmp_path / "flyq"))
    released_values = Path(chart(release), "values.yaml").read_text()
    Path(upgrading, "values.yaml").write_text(released_values.replace("  raiseFeatureLevel: false\n", ""))
    helpers, lookup = (
        Path(upgrading, "templates/_helpers.tpl"),
        'lookup "apps/v1" "StatefulSet" .Release.Namespace $name',
    )
    helpers.write_text(helpers.read_text().replace(lookup, '.Files.Get "live.json" | fromJson'))

    def install(count: int, source: str) -> dict[str, Any]:
        live = render({"replicas": count, "voters": count}, chart=source)["StatefulSet/flyq"]
        Path(upgrading, "live.json").write_text(json.dumps(live))
        return live["spec"]

    old = install(installed, chart(release))
    upgraded = install(installed, upgrading)
    assert upgraded["selector"] == old["selector"]
    assert install(wanted, upgrading) == upgraded | {"replicas": wanted}
    assert "this cluster has 3 voter(s)" in template({"replicas": 1}, chart=upgrading).stderr
