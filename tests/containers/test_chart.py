"""What the Helm chart renders, and which values it refuses. No cluster is involved."""

from __future__ import annotations

import json
import re
import shlex
import shutil
import subprocess
from pathlib import Path
from typing import Any

import click
import pytest
import yaml

from flyq.app.kubernetes.api import VOTERS_ANNOTATION
from flyq.app.kubernetes.pod import Ports, read_pod
from flyq.app.kubernetes.run_files import service_account_settings, user_settings
from flyq.cli.admin.command import admin
from flyq.cli.kubernetes.command import job
from flyq.version import __version__
from tests.support.commands import ROOT
from tests.support.deployment.chart import CHART, PROVIDER, objects_in, pod_of, render, run, template
from tests.support.kubernetes.pod_inputs import expand
from tools.release import package_chart

pytestmark = pytest.mark.privileged

EVERYTHING = {
    "replicas": 4,
    "config": {"log": {"retention_ms": 604_800_000}, "kafka": {"num_partitions": 6}},
    "tls": {"existingSecret": "mine"},
    "external": {"enabled": True, "type": "NodePort", "host": "nodes.example.test", "annotations": {"a": "b{ordinal}"}},
    "metrics": {"enabled": True, "alerts": True, "labels": {"release": "prometheus"}},
    "backup": {"enabled": True, "location": "s3://bucket/flyq", "keep": 14, "keepFor": "30d", "existingSecret": "s3"},
    "apply": {"content": {"users": {"shop": {}}, "acls": []}, "prune": ["users"], "secrets": ["shop"]},
    "spread": "required",
    "networkPolicy": {"enabled": True, "clients": [{"podSelector": {"matchLabels": {"app": "shop"}}}]},
    "podSecurityContext": {"runAsUser": None},
}


def jobs_of(objects: dict[str, Any]) -> dict[str, Any]:
    scheduled = {task: objects[f"CronJob/flyq-{task}"]["spec"]["jobTemplate"] for task in ("backup", "restore")}
    return scheduled | {"apply": objects["Job/flyq-apply"]}


@pytest.mark.parametrize("values", [{}, EVERYTHING], ids=["default", "everything"])
def test_the_chart_passes_lint_and_renders_nothing_random(values: dict[str, Any]) -> None:
    lint = run("helm", "lint", "--strict", CHART, "--values=-", text=json.dumps(values))
    assert lint.returncode == 0, lint.stdout + lint.stderr
    first = template(values).stdout
    assert first and first == template(values).stdout and "kind: Secret" not in first


def test_the_pod_reads_what_the_chart_renders() -> None:
    objects = render(EVERYTHING)
    spec = pod_of(objects)["spec"]
    (container,) = spec["containers"]
    env = {variable["name"]: variable.get("value", "") for variable in container["env"]}
    pod = read_pod(env | {"POD_NAME": "flyq-3"})
    assert pod.release.host_of(3) == "flyq-3.flyq-headless.data.svc.cluster.local" and not pod.is_founder
    assert user_settings(pod) == {"log.retention_ms": 604_800_000, "kafka.num_partitions": 6}
    assert {port["containerPort"] for port in container["ports"]} == {
        getattr(Ports(), name) for name in Ports.__struct_fields__
    }
    mounts = {mount["mountPath"] for mount in container["volumeMounts"]}
    assert {pod.release.volume, pod.release.run_directory, pod.release.tls_directory} <= mounts
    assert spec["securityContext"]["runAsNonRoot"] and "runAsUser" not in spec["securityContext"]

    secrets, _, claims = objects["Role/flyq"]["rules"]
    assert pod.claim in claims["resourceNames"] and claims["verbs"] == ["get"] and "POD_UID" in env
    assert secrets["resourceNames"] == [
        pod.release.secret(kind) for kind in ("cluster", "admin", "authority", "metrics")
    ]
    service = objects["Service/flyq-external-3"]
    assert [port["nodePort"] for port in service["spec"]["ports"]] == [31103, 31203]
    assert service["metadata"]["annotations"] == {"a": "b3"}
    assert objects["PrometheusRule/flyq"]["spec"] == yaml.safe_load((ROOT / "deploy/prometheus/alerts.yml").read_text())


def test_the_pod_reads_the_oauth_sections() -> None:
    expected = PROVIDER | {"refresh_ms": 1_000_000, "audience_claim": ["aud", "azp"], "allow_unverified_email": True}
    objects = render({"config": {"oauth": {"pods": expected | {"service_accounts": True}}}})
    (container,) = pod_of(objects)["spec"]["containers"]
    pod = read_pod(
        {variable["name"]: variable.get("value", "") for variable in container["env"]} | {"POD_NAME": "flyq-0"}
    )
    assert user_settings(pod) == {f"oauth.pods.{key}": value for key, value in expected.items()}
    added = service_account_settings(pod, {"KUBERNETES_SERVICE_HOST": "api.test", "KUBERNETES_SERVICE_PORT": "443"})
    assert added["oauth.pods.jwks_url"] == "https://api.test:443/openid/v1/jwks"


def test_the_jobs_run_valid_commands() -> None:
    objects = render(EVERYTHING | {"apply": EVERYTHING["apply"] | {"pruneUnmanaged": True}})
    assert "--prune-unmanaged" in json.dumps(objects)
    for spec in (found["spec"] for found in jobs_of(objects).values()):
        arguments = spec["template"]["spec"]["containers"][0]["args"]
        assert arguments[:2] == ["kubernetes", "job"], shlex.join(arguments)
        command, rest = admin, list(job.make_context("job", arguments[2:]).params["arguments"])
        while isinstance(command, click.Group):
            command = command.get_command(click.Context(command), rest.pop(0))
        command.make_parser(click.Context(command)).parse_args(rest)
        # Otherwise the Services would send clients to the Job's pod.
        assert not objects["Service/flyq"]["spec"]["selector"].items() <= spec["template"]["metadata"]["labels"].items()
    applied = json.loads(objects["ConfigMap/flyq-apply"]["data"]["cluster"])
    assert sorted(applied["users"]) == ["flyq-metrics", "shop"] and len(applied["acls"]) == 1


def test_scaling_restarts_no_pod_and_only_the_founders_are_in_an_immutable_field() -> None:
    one, three, four = (render({"replicas": replicas}) for replicas in (1, 3, 4))
    assert pod_of(three) == pod_of(four)
    assert one["StatefulSet/flyq"]["spec"]["selector"] != three["StatefulSet/flyq"]["spec"]["selector"]
    grown = render({"replicas": 5, "voters": 5, "initialVoters": 1})["StatefulSet/flyq"]
    assert grown["spec"] == one["StatefulSet/flyq"]["spec"] | {"replicas": 5}
    assert grown["metadata"]["annotations"] == {VOTERS_ANNOTATION: "5"}
    assert "PodDisruptionBudget/flyq" in three and "PodDisruptionBudget/flyq" not in one


def test_the_pods_decide_where_the_ca_key_is_kept_unless_the_value_is_set() -> None:
    for value, setting in (("auto", None), (True, True), (False, False)):
        (container,) = pod_of(render({"tls": {"caKeyOnVolumes": value}}))["spec"]["containers"]
        env = {variable["name"]: variable.get("value", "") for variable in container["env"]}
        assert read_pod(env | {"POD_NAME": "flyq-0"}).release.ca_key_on_volumes is setting


def test_a_stuck_pod_can_be_replaced_without_waiting_for_the_grace_period() -> None:
    spec = render({})["StatefulSet/flyq"]["spec"]
    pod = spec["template"]["spec"]
    assert spec["updateStrategy"]["rollingUpdate"] == {"partition": 0} and pod["shareProcessNamespace"]
    assert pod["containers"][0]["livenessProbe"]["terminationGracePeriodSeconds"] <= 60


def test_a_rollback_prunes_nothing_and_the_role_names_no_unused_secret() -> None:
    objects = render({"apply": {"content": {"topics": {"t": {}}}, "prune": ["topics"]}})
    assert objects["Job/flyq-apply"]["metadata"]["annotations"]["helm.sh/hook"] == "post-install,post-upgrade"
    assert objects["Role/flyq"]["rules"][0]["resourceNames"] == ["flyq-cluster", "flyq-admin", "flyq-authority"]


def test_unusual_release_names_give_valid_and_distinct_names() -> None:
    seen: set[str] = set()
    for release in ("a" * 52 + "b", "a" * 52 + "c", "1.flyq", "123"):
        objects = render(EVERYTHING, release)
        assert not seen & objects.keys()
        seen |= objects.keys()
        # The limit for a CronJob, and for a StatefulSet whose pods get a revision label.
        assert all(re.fullmatch(r"\w+/[a-z][-a-z0-9]{0,51}", name) for name in objects)
    assert all("/on-" in name for name in render({"fullnameOverride": "on"}))  # YAML reads `on` as a boolean


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"replica": 3}, "replica"),
        ({"storage": {"sise": "1Gi"}}, "sise"),
        ({"storage": {"size": "10GB"}}, "size"),
        ({"resources": {"limits": {"memroy": "1Gi"}}}, "memroy"),
        ({"config": {"log": {"retention": "1d"}}}, "retention"),
        ({"config": {"broker": {"id": 7}}}, "id"),
        ({"config": {"oauth": {"pods": {"audience": ["flyq"], "principals": ["sub=*"]}}}}, "issuer"),
        (
            {"config": {"oauth": {"pods": PROVIDER | {"service_accounts": True, "jwks_url": "x"}}}},
            "determines jwks_url",
        ),
        ({"tolerations": [{"efect": "NoSchedule"}]}, "efect"),
        ({"apply": {"content": {"topics": {"t": {"partition": 1}}}}}, "partition"),
        ({"apply": {"content": {"topics": [{"partitions": 1}]}}}, "name"),
        ({"apply": {"content": {"topics": [{"name": "t"}, {"name": "t"}]}}}, "lists t twice"),
        ({"apply": {"pruneUnmanaged": True}}, "needs apply.prune"),
        ({"networkPolicy": {"clients": [{"podSelector": {"app": "shop"}}]}}, "app"),
        ({"external": EVERYTHING["external"] | {"loadBalancerSourceRanges": ["10.0.0.0/8"]}}, "type=LoadBalancer"),
        ({"replicas": 1, "initialVoters": 3}, "initialVoters needs voters"),
        ({"replicas": 2}, "replicas=2 does not fit 3 voter(s)"),
        ({"replicas": 3, "voters": 1}, "replicas=3 does not fit 1 voter(s)"),
        ({"external": {"enabled": True, "host": "one.example.test"}}, "its own name"),
        ({"external": {"enabled": True, "type": "NodePort", "host": "h", "kafkaPort": 31102}}, "overlap"),
        ({"backup": {"enabled": True, "location": "/tmp/backup"}}, "backup.location must be"),  # noqa: S108
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_mistakes_are_refused(values: dict[str, Any], message: str) -> None:
    result = template(values)
    assert result.returncode != 0 and message in result.stderr


def test_the_notes_tell_how_to_connect() -> None:
    notes = run("helm", "install", "flyq", CHART, "--dry-run=client", "--values=-", text=json.dumps(EVERYTHING))
    assert notes.returncode == 0, notes.stderr
    assert "bootstrap.servers=flyq.default.svc.cluster.local:9092" in notes.stdout
    assert "flyq-external-3: nodes.example.test:31103, for Kafka clients nodes.example.test:31203" in notes.stdout


@pytest.mark.parametrize("helm", ["helm@3", "helm"])
@pytest.mark.parametrize("place", ["alone", "subchart"])
def test_no_value_depends_on_a_null(helm: str, place: str, tmp_path: Path) -> None:
    shutil.copytree(CHART, tmp_path / "charts/flyq")
    parent = {"apiVersion": "v2", "name": "p", "version": "1.0.0", "dependencies": [{"name": "flyq", "version": "*"}]}
    (tmp_path / "Chart.yaml").write_text(json.dumps(parent))

    def attempt(content: dict[str, Any], **values: Any) -> subprocess.CompletedProcess[str]:
        values["apply"] = {"content": content, "prune": [*content]}
        if place == "alone":
            return run(helm, "template", "flyq", CHART, "--values=-", text=json.dumps(values))
        (tmp_path / "values.yaml").write_text(json.dumps({"flyq": values}))
        return run(helm, "template", "flyq", str(tmp_path))

    for section in ("topics", "users"):
        for entries in ({"orders": {}, "audit": None}, {"audit": None}):
            result = attempt({section: entries})
            refused = result.returncode and re.search("audit|must be a list", result.stderr)
            assert refused or f"--helm-map={section}" in result.stdout, result.stderr
    assert "--helm-map=users" in attempt({"users": {"shop": {}}}).stdout
    assert "retention.ms" in attempt({"topics": [{"name": "audit", "configs": {"retention.ms": None}}]}).stderr

    content = {"topics": [{"name": "audit"}, {"name": "orders", "replication_factor": -1}], "users": []}
    removed = {"podSecurityContext": {"runAsUser": ""}, "resources": {"limits": {"memory": ""}}}
    objects = objects_in(attempt(content, **EVERYTHING | removed))
    assert json.loads(objects["ConfigMap/flyq-apply"]["data"]["cluster"]) == {
        "topics": {"audit": {}, "orders": {"replication_factor": -1}},
        "users": {"flyq-metrics": {}},
    }
    assert "--helm-map" not in json.dumps(objects)
    spec = pod_of(objects)["spec"]
    assert "runAsUser" not in spec["securityContext"] and not spec["containers"][0]["resources"]["limits"]


@pytest.mark.parametrize("helm", ["helm@3", "helm"])
def test_the_job_is_told_about_maps_that_may_have_lost_a_key(helm: str, tmp_path: Path) -> None:
    values = shutil.copytree(CHART, tmp_path / "flyq") / "values.yaml"
    content = {section: {"kept": {}, "audit": None} for section in ("topics", "users", "quotas")} | {"defaults": {}}
    edited = values.read_text().replace("content: {}", f"content: {json.dumps(content)}")
    values.write_text(edited.replace("prune: []", f"prune: {[*content]}"))
    # Helm 4 drops a null in the chart's own values, and Helm 3 one that overrides a key there.
    result = run(helm, "template", "flyq", str(values.parent), *([f"--values={values}"] if helm == "helm@3" else []))
    assert "audit" not in result.stdout
    assert re.findall(r"--helm-map=(\w+)", result.stdout) == [*content], result.stderr


def extras(name: str) -> dict[str, Any]:
    return {
        "podLabels": {name: "x", "app.kubernetes.io/component": "broker"},
        "podAnnotations": {name: "x", "last": name},
        "extraEnv": [{"name": name, "value": "a: {{ b }}\n"}],
        "extraEnvFrom": [{"configMapRef": {"name": name}}],
        "extraVolumes": [{"name": name, "emptyDir": {}}],
        "extraVolumeMounts": [{"name": name, "mountPath": f"/{name}"}],
    }


def test_the_service_account_can_be_annotated() -> None:
    annotations = {"eks.amazonaws.com/role-arn": "arn:aws:iam::111122223333:role/flyq-tier"}
    objects = render({"serviceAccountAnnotations": annotations})
    assert objects["ServiceAccount/flyq"]["metadata"]["annotations"] == annotations


def test_each_pod_gets_the_shared_extras_and_its_own() -> None:
    metadata = {"labels": {"team": "a"}, "annotations": {"owner": "b"}}
    sections = {name: EVERYTHING[name] | extras(f"x-{name}") | metadata for name in ("apply", "backup")}
    objects = render(extras("x-all") | sections)
    pods = {task: found["spec"]["template"] for task, found in jobs_of(objects).items()} | {"broker": pod_of(objects)}
    for component, own in {"broker": "x-all", "apply": "x-apply", "backup": "x-backup", "restore": "x-backup"}.items():
        labels, annotations = (pods[component]["metadata"][key] for key in ("labels", "annotations"))
        spec = pods[component]["spec"]
        env, *others = (spec["containers"][0][key] for key in ("env", "envFrom", "volumeMounts"))
        for field in (labels, annotations, spec["volumes"], env, *others):
            assert set(re.findall(r'"(x-\w+)"', json.dumps(field))) == {"x-all", own}
        assert (labels["app.kubernetes.io/component"], annotations["last"]) == (component, own)
        assert env[-1:] == extras(own)["extraEnv"]
    for found in (*jobs_of(objects).values(), objects["CronJob/flyq-backup"]):
        assert all(wanted.items() <= found["metadata"][key].items() for key, wanted in metadata.items())


def test_a_missing_backup_is_an_alert_only_if_backups_are_scheduled() -> None:
    scheduled, unscheduled = (
        set(re.findall(r"alert: (\w+)", template(EVERYTHING | values).stdout)) for values in ({}, {"backup": {}})
    )
    assert scheduled - unscheduled == {"FlyqBackupMissing"}


def test_a_restore_has_no_deadline_and_no_schedule() -> None:
    values = {"activeDeadlineSeconds": 2_000_000, "startingDeadlineSeconds": 600, "restoreArgs": ["--replace"]}
    objects = render({"backup": EVERYTHING["backup"] | values})
    backup, restore = (objects[f"CronJob/flyq-{task}"]["spec"] for task in ("backup", "restore"))
    assert backup["jobTemplate"]["spec"]["activeDeadlineSeconds"] == 2_000_000
    assert backup["startingDeadlineSeconds"] == 600 and "suspend" not in backup
    assert restore["suspend"] and "Deadline" not in json.dumps(restore)
    assert restore["jobTemplate"]["spec"]["template"]["spec"]["containers"][0]["args"][-1] == "--replace"


def test_dollar_signs_arrive_as_written() -> None:
    text = "pa$$word$(POD_NAME)$"
    backup = {"env": {"SECRET": text}, "location": f"s3://bucket/{text}", "restoreArgs": [text]}
    objects = render({"config": {"broker": {"rack": text}}, "backup": EVERYTHING["backup"] | backup})
    job = objects["CronJob/flyq-restore"]["spec"]["jobTemplate"]["spec"]["template"]["spec"]["containers"][0]
    variables = {it["name"]: it.get("value") for it in (*pod_of(objects)["spec"]["containers"][0]["env"], *job["env"])}
    written = [variables["FLYQ_KUBERNETES"], variables["SECRET"], *job["args"]]
    assert sum(text in expand(value, {"POD_NAME": "flyq-0"}) for value in written) == 4


def test_a_standby_neither_backs_up_nor_applies() -> None:
    objects = render(EVERYTHING | {"backup": EVERYTHING["backup"] | {"standbySchedule": "*/5 * * * *"}})
    assert not [name for name in objects if "flyq-backup" in name or "flyq-apply" in name]
    standby, restore = (objects[f"CronJob/flyq-{task}"]["spec"] for task in ("standby", "restore"))
    assert standby["schedule"] == "*/5 * * * *" and "suspend" not in standby and restore["suspend"]
    follow, finish = (job["jobTemplate"]["spec"]["template"]["spec"]["containers"][0] for job in (standby, restore))
    assert follow["args"] == [*finish["args"], "--standby"]
    assert "needs backup.enabled" in template({"backup": {"standbySchedule": "@hourly"}}).stderr


def test_the_network_policy_covers_every_port_and_admits_the_jobs() -> None:
    external = {"enabled": True, "host": "b{ordinal}.test", "loadBalancerSourceRanges": ["203.0.113.0/24"]}
    objects = render(EVERYTHING | {"external": external})
    assert objects["Service/flyq-external-3"]["spec"]["loadBalancerSourceRanges"] == ["203.0.113.0/24"]

    def open_ports(labels: dict[str, str]) -> set[int]:
        return {
            port["port"]
            for rule in objects["NetworkPolicy/flyq"]["spec"]["ingress"]
            if "from" not in rule
            or any(p["podSelector"]["matchLabels"].items() <= labels.items() for p in rule["from"])
            for port in rule["ports"]
        }

    assert open_ports(pod_of(objects)["metadata"]["labels"]) == {getattr(Ports(), n) for n in Ports.__struct_fields__}
    for labels in ({"app": "shop"}, *(j["spec"]["template"]["metadata"]["labels"] for j in jobs_of(objects).values())):
        assert open_ports(labels) == {7171, 9092, 7181, 9094}
    assert open_ports({}) == {7181, 9094}


def test_the_packaged_chart_is_the_same(tmp_path: Path) -> None:
    archive = str(package_chart(__version__, tmp_path))
    assert render(EVERYTHING, chart=archive) == render(EVERYTHING)
    assert "replicsa" in template({"replicsa": 3}, chart=archive).stderr
    with pytest.raises(SystemExit, match="set version and appVersion"):
        package_chart("0.0.1", tmp_path)
