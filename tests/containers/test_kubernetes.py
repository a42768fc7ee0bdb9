"""The Helm chart, installed through a real control plane, with its pods running as containers.

docs/reference/helm.md lists which parts of the cluster are real.
"""

from __future__ import annotations

import base64
import contextlib
import json
import re
import shlex
import sys
from collections.abc import Iterator

import pytest

from flyq.security.tls.certificates import create_authority, issue_node
from flyq.security.tls.identity import Identity
from tests.support.commands import ROOT, environment
from tests.support.deployment.docker_image import IMAGE
from tests.support.kubernetes.api import Object
from tests.support.kubernetes.clients import Access
from tests.support.kubernetes.cluster import WAIT_SECONDS, Kubernetes, Namespace, kubernetes
from tests.support.kubernetes.nodes import ZONE_LABEL, ZONES
from tests.support.kubernetes.pod import Pod
from tests.support.kubernetes.workload import Workload
from tests.support.raft.pki import now

pytestmark = [pytest.mark.privileged, pytest.mark.heavy]

CHART = ROOT / "deploy" / "helm" / "flyq"
SHOP = {
    "users": {"shop": {"password_file": "/secrets/shop/password"}},
    "acls": [
        {"principal": "User:shop", "operations": ["read", "write"], "topics": ["orders"]},
        {"principal": "User:shop", "operations": ["read"], "groups": ["native", "kafka", "reader"]},
        {"principal": "User:shop", "operations": ["describe"], "cluster": True},
    ],
}
BACKUP = {"enabled": True, "schedule": "0 0 29 2 *", "location": "/backup/flyq", "existingClaim": "backups"}


@pytest.fixture(scope="module")
def cluster(build_once) -> Iterator[Kubernetes]:
    with kubernetes(build_once) as running:
        yield running


class Release:
    """The release `flyq`. `values` accumulates the values of all its revisions."""

    def __init__(self, namespace: Namespace) -> None:
        self.namespace = namespace
        self.values: Object = {"image": {"repository": IMAGE, "tag": "latest"}, "dnsCacheSeconds": 5}

    def helm(self, command: str, **values: object) -> str:
        """Install or upgrade, wait until the pods are as requested, and return Helm's output."""
        self.values |= values
        (self.namespace.directory / "values.json").write_text(json.dumps(self.values))
        output = self.namespace.helm(command, "flyq", CHART, "-f", "values.json", f"--timeout={WAIT_SECONDS}s")
        self.settle()
        return output

    def refusal(self, *arguments: str) -> str:
        """Return the output of an upgrade that must fail."""
        upgrade = ("upgrade", "flyq", CHART, "--reuse-values", f"--namespace={self.namespace.name}")
        refused = self.namespace.attempt("helm", *upgrade, *arguments)
        assert refused.returncode == 1, refused.stdout
        return refused.stdout

    def uninstall(self) -> None:
        self.namespace.helm("uninstall", "flyq")
        self.namespace.until(lambda: not self.namespace.objects("pods?labelSelector=flyq/voters"), "the pods are gone")

    def settle(self) -> None:
        def settled() -> bool:
            [brokers] = self.namespace.objects("statefulsets", "/apis/apps/v1")
            status, count = brokers["status"], brokers["spec"]["replicas"]
            counts = [status.get(name) for name in ("replicas", "readyReplicas", "updatedReplicas")]
            return status.get("observedGeneration") == brokers["metadata"]["generation"] and counts == [count] * 3

        self.namespace.until(settled, "all pods are up to date and ready")

    def admin(self, *arguments: str) -> Object:
        """Run `flyq admin` in the first pod."""
        return json.loads(self.namespace.execute("flyq-0", "flyq", "admin", *arguments, "--format=json"))

    def brokers(self) -> dict[int, Pod]:
        """Return the current pod of each broker."""
        pods = [pod for pod in self.namespace.pods() if pod.inputs.spec.subdomain and not pod.deleted.is_set()]
        return {int(pod.inputs.name.removeprefix("flyq-")) + 1: pod for pod in pods}

    def replica_counts(self) -> dict[int, int]:
        return {broker["broker"]: broker["replicas"] for broker in self.admin("brokers", "list")["brokers"]}

    def identity(self) -> tuple[str, Object]:
        """Return the cluster id, and the contents of the release's Secrets."""
        secrets = self.namespace.objects("secrets?labelSelector=flyq/cluster")
        data = {secret["metadata"]["name"]: secret["data"] for secret in secrets}
        assert {"flyq-cluster", "flyq-admin"} <= data.keys()
        return self.admin("cluster", "describe")["cluster_id"], data

    def follow(self, notes: str) -> Access:
        """Run the commands in the notes that Helm printed, and return the connection settings in them."""
        password = ""
        for line in map(str.strip, notes.splitlines()):
            if match := re.fullmatch(r"(?:echo (\w+) \| )?kubectl -n \S+ exec (?:-i )?(\S+) -- (.*)", line):
                self.namespace.execute(match[2], *shlex.split(match[3]), data=match[1] or "")
            elif line.startswith("kubectl") and "port-forward" not in line:
                output = self.namespace.run("sh", "-c", line)
                password = output if ".data.password" in line else password
        native, authority, user = re.search(r'flyq\.connect\("(.*)", ssl="(.*)", user="(.*)", pass', notes).groups()
        kafka = dict(re.findall(r"^  ([a-z.]+)=(.*)$", notes.replace("PASSWORD", password), re.MULTILINE))
        return Access(native, authority, user, password, kafka)


def replace_every_pod(release: Release, load: Workload) -> None:
    old, since = release.namespace.pods(), len(load.states) - 1
    release.helm("upgrade", spread="required")
    load.progresses()
    new = release.namespace.pods()[len(old) :]
    assert [pod.inputs.name for pod in new] == ["flyq-2", "flyq-1", "flyq-0"]
    assert len({pod.inputs.spec.node_name for pod in new}) == 3
    assert not {pod.inputs.address for pod in old} & {pod.inputs.address for pod in new}
    assert_one_at_a_time(old, load, since)


def assert_one_at_a_time(old: list[Pod], load: Workload, since: int) -> None:
    # A broker counts from its deletion until its successor is in sync. On a busy machine, any broker can also be fenced
    # for a moment at other times, which the chart cannot prevent.
    deleted_at = {int(pod.inputs.name.removeprefix("flyq-")) + 1: pod.deleted_at for pod in old}
    waiting = dict(load.states[since].incarnations)
    for state in load.states[since:]:
        waiting = {n: run for n, run in waiting.items() if n in state.behind or state.incarnations[n] == run}
        assert sum(deleted_at[n] < state.asked_at for n in state.behind & waiting.keys()) <= 1, load.states


def wipe_a_volume(release: Release, load: Workload) -> None:
    namespace, before = release.namespace, len(release.namespace.pods())
    claim = namespace.get("persistentvolumeclaim/data-flyq-1")["metadata"]["uid"]
    namespace.kubectl("delete", "persistentvolumeclaim/data-flyq-1", "pod/flyq-1", "--wait=false")
    namespace.until(lambda: any(pod.ready for pod in namespace.pods()[before:]), "the pod is back")
    release.settle()
    assert namespace.get("persistentvolumeclaim/data-flyq-1")["metadata"]["uid"] != claim


def scale_up_and_down(release: Release, load: Workload) -> None:
    before = release.replica_counts()
    release.helm("upgrade", replicas=4)

    def rebalance() -> int:
        release.admin("cluster", "rebalance", "--wait", "--yes")
        return release.replica_counts()[4]

    release.namespace.until(rebalance, "the new broker has replicas")  # A plan omits a broker that is fenced just then.
    load.progresses()
    release.helm("upgrade", replicas=3)
    assert release.replica_counts() == before
    assert "this cluster has 3 voter(s)" in release.refusal("--set=replicas=1")


def reinstall(release: Release, load: Workload) -> None:
    release.uninstall()
    release.helm("install")


def test_three_brokers_lose_nothing_through_the_life_of_a_release(cluster: Kubernetes) -> None:
    release = Release(cluster.namespace("three"))
    access = release.follow(release.helm("install"))
    identity = release.identity()
    release.admin("topics", "create", "orders", "--partitions=6", "--if-not-exists")
    with Workload(release.namespace, access, "orders") as load:
        load.progresses()
        for step in (replace_every_pod, wipe_a_volume, scale_up_and_down, reinstall):
            step(release, load)
            load.progresses()
            assert release.identity() == identity, step.__name__
        load.verify()
    release.namespace.until(
        lambda: release.namespace.get("poddisruptionbudget/flyq")["status"]["disruptionsAllowed"] == 1,
        "the budget allows one disruption",
    )
    release.uninstall()
    assert [[run.code for run in pod.exits] for pod in release.namespace.pods()] == [[0]] * 11, (
        release.namespace.describe()
    )


def create_tls_secret(namespace: Namespace, name: str) -> bytes:
    """Create a Secret as values.yaml describes it, and return the certificate of its CA."""
    authority, domain = create_authority("company", now()), f"{namespace.name}.svc.cluster.local"
    hosts = [f"{name}.{domain}" for name in ("*.flyq-headless", "flyq", *(f"flyq-external-{n}" for n in range(3)))]
    pair = issue_node(authority, Identity("company", 1), now(), hosts)
    files = {"ca.crt": authority.certificate, "tls.crt": pair.certificate, "tls.key": pair.key}
    literals = [f"--from-literal={key}={value.decode()}" for key, value in files.items()]
    namespace.kubectl("create", "secret", "generic", name, "--type=kubernetes.io/tls", *literals)
    return authority.certificate


def namespace_for_jobs(cluster: Kubernetes, name: str) -> Namespace:
    """Create a namespace with the Secret and the claim that `SHOP` and `BACKUP` need."""
    namespace = cluster.namespace(name)
    namespace.kubectl("create", "secret", "generic", "shop", "--from-literal=password=password-of-the-shop")
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    cluster.control.api.create(f"namespaces/{name}/persistentvolumeclaims", "backups", spec=claim)
    return namespace


def run_job(namespace: Namespace, cron_job: str) -> None:
    def outcomes() -> set[str]:
        [job] = namespace.objects("jobs?fieldSelector=metadata.name=now", "/apis/batch/v1")
        return {condition["type"] for condition in job["status"].get("conditions", ())} & {"Complete", "Failed"}

    namespace.kubectl("create", "job", "now", f"--from=cronjob/{cron_job}")
    assert namespace.until(outcomes, f"{cron_job} ends") == {"Complete"}, namespace.describe()
    namespace.kubectl("delete", "job", "now")


def back_up(cluster: Kubernetes, namespace: Namespace) -> dict[str, int]:
    """Start a Job from the CronJob, verify the backup on its volume, and return the size of each topic in it."""
    run_job(namespace, "flyq-backup")
    volume = cluster.control.directory / "claims" / namespace.get("persistentvolumeclaim/backups")["metadata"]["uid"]
    verify = (sys.executable, "-m", "flyq", "admin", "backup", "verify", volume / "flyq", "--format=json")
    report = json.loads(namespace.run(*verify, env=environment()))
    return {topic["name"]: topic["size_bytes"] for topic in report["topics"]}


def grow_to_three(release: Release) -> None:
    namespace, first = release.namespace, release.brokers()[1]
    notes = namespace.helm("upgrade", "flyq", CHART, "--reuse-values", "--set=replicas=3", "--no-hooks")
    release.settle()
    namespace.execute("flyq-0", *re.search("flyq admin cluster rebalance .*", notes)[0].split())
    assert release.replica_counts() == {1: 3, 2: 3, 3: 3} and release.brokers()[1] is first
    namespace.until(
        lambda: all(broker["voter"] for broker in release.admin("brokers", "list")["brokers"]), "all brokers vote"
    )


def replace_the_ca(release: Release) -> None:
    def published() -> str:
        return base64.b64decode(release.namespace.get("secret/flyq-authority")["data"]["ca.crt"]).decode()

    old = published()
    for step in ("trust", "switch", "finish"):
        release.namespace.execute("flyq-1", "flyq", "kubernetes", "replace-ca", step, "--yes")
    assert old not in published() == release.namespace.execute("flyq-0", "cat", "/run/flyq/authority.pem")


def grow_volumes(release: Release) -> None:
    """Without the StatefulSet, the chart finds the number of founders in the Secret."""
    namespace, pods = release.namespace, release.brokers()
    namespace.kubectl("patch", "pvc", "data-flyq-0", "-p", '{"spec":{"resources":{"requests":{"storage":"50Gi"}}}}')
    namespace.kubectl("delete", "statefulset", "flyq", "--cascade=orphan")
    namespace.helm("upgrade", "flyq", CHART, "--reuse-values", "--set", "storage.size=50Gi")
    release.settle()
    assert release.brokers() == pods


def test_one_broker_with_an_existing_certificate_and_the_jobs_grows_to_three(cluster: Kubernetes) -> None:
    namespace = namespace_for_jobs(cluster, "one")
    release, authority = Release(namespace), create_tls_secret(namespace, "company")
    content = SHOP | {"topics": {"orders": {"partitions": 2, "configs": {"retention.ms": 604800000}}}}
    host = f"flyq-external-{{ordinal}}.{namespace.name}.svc.cluster.local"
    notes = release.helm(
        "install",
        replicas=1,
        tls={"existingSecret": "company"},
        # Without kube-proxy, a Service's ports must be those of its pods.
        external={"enabled": True, "type": "ClusterIP", "host": host, "port": 7181, "kafkaPort": 9094},
        apply={"content": content, "secrets": ["shop"]},
        backup=BACKUP,
    )
    access = release.follow(notes).as_user("shop", "password-of-the-shop")
    assert (namespace.directory / access.authority).read_bytes() == authority
    recorded = json.loads(namespace.execute("flyq-0", "cat", "/var/lib/flyq/data/claim.json"))
    assert recorded["claim"] == namespace.get("pvc/data-flyq-0")["metadata"]["uid"]
    address, kafka = re.search(r"flyq-external-0: (\S+), for Kafka clients (\S+)", notes).groups()
    external = access._replace(address=address, kafka=access.kafka | {"bootstrap.servers": kafka})
    with Workload(namespace, external, "orders") as load:
        for step in (grow_to_three, replace_the_ca, grow_volumes):
            step(release)
        load.progresses()
        load.verify()
    assert back_up(cluster, namespace)["orders"] > 0
    release.uninstall()


def drain_command(*pods: Pod) -> list[str]:
    nodes, namespace = (pod.inputs.spec.node_name for pod in pods), pods[0].inputs.namespace
    return ["kubectl", "drain", *nodes, "--delete-emptydir-data", f"--pod-selector=test={namespace}"]


def lose_a_zone(release: Release, load: Workload) -> None:
    namespace, pods = release.namespace, release.brokers()
    racks = {broker["broker"]: broker["rack"] for broker in release.admin("brokers", "list")["brokers"]}
    assert racks == {broker: ZONES[pod.inputs.spec.node_name] for broker, pod in pods.items()}
    lost = [broker for broker in racks if racks[broker] == racks[1]]
    assert len(lost) == 2, racks
    with contextlib.ExitStack() as outage:
        for broker in lost:
            outage.enter_context(pods[broker].node_down())
        load.progresses(down=lost)
        partitions = json.loads(
            namespace.execute("flyq-1", "flyq", "admin", "partitions", "list", "orders", "--format=json")
        )
        assert [len({*state["replicas"]} - {*lost}) for state in partitions["partitions"]] == [2] * 12
        namespace.until(
            lambda: not namespace.get("poddisruptionbudget/flyq")["status"]["disruptionsAllowed"],
            "the budget allows no disruption",
        )
        refused = namespace.attempt(*drain_command(pods[2]), "--timeout=4s")
        assert refused.returncode and not pods[2].deleted.is_set(), refused.stdout
    release.settle()


def drain_two_voters(release: Release, load: Workload) -> None:
    old, since = release.brokers(), len(load.states) - 1
    release.namespace.run(*drain_command(old[2], old[3]))
    release.namespace.until(lambda: sum(pod.ready for pod in release.brokers().values()) == 6, "the pods are back")
    load.progresses()
    drained = {old[broker].inputs.spec.node_name for broker in (2, 3)}
    assert not drained & {pod.inputs.spec.node_name for pod in release.brokers().values()}
    assert_one_at_a_time([*old.values()], load, since)
    release.namespace.kubectl("uncordon", *drained)


def without_trial(notes: str) -> str:
    """Remove the commands that write a record."""
    return re.sub(r".* exec .*", "", notes)


def recover_from_total_loss(cluster: Kubernetes, release: Release, load: Workload) -> None:
    def state() -> tuple[Object, dict[tuple[str, int], int]]:
        groups = release.admin("groups", "describe", "native", "kafka")["groups"]
        offsets = {(item["group"], row["partition"]): row["committed"] for item in groups for row in item["offsets"]}
        return release.admin("export"), {key: offset for key, offset in offsets.items() if offset}

    namespace = release.namespace
    namespace.execute("flyq-0", "flyq", "admin", "configs", "alter", "--cluster", "-c", "retention.ms=365d", "--yes")
    (settings, offsets), (cluster_id, _) = state(), release.identity()
    assert settings["defaults"] and offsets
    sizes = back_up(cluster, namespace)
    release.uninstall()
    namespace.kubectl("delete", "pvc,secret", "-lflyq/cluster=flyq")

    release.follow(without_trial(release.helm("install")))
    run_job(namespace, "flyq-restore")
    release.helm("upgrade")
    assert release.identity()[0] != cluster_id and state() == (settings, offsets)
    load.verify_topic()
    assert back_up(cluster, namespace) == sizes


def test_six_brokers_survive_a_lost_zone_a_drain_and_a_total_loss(cluster: Kubernetes) -> None:
    release = Release(namespace_for_jobs(cluster, "six"))
    # Volumes are bound in any order here, so only a separate step makes the scheduler place the voters first.
    release.helm("install", rackNodeLabel=ZONE_LABEL, networkPolicy={"enabled": True}, podLabels={"test": "six"})
    content = SHOP | {"topics": [{"name": "orders", "partitions": 12}]}
    notes = release.helm(
        "upgrade",
        replicas=6,
        apply={"content": content, "secrets": ["shop"], "prune": ["topics"]},
        backup=BACKUP | {"activeDeadlineSeconds": 3600},
    )
    access = release.follow(without_trial(notes)).as_user("shop", "password-of-the-shop")
    with Workload(release.namespace, access, "orders") as load:
        for step in (lose_a_zone, drain_two_voters):
            load.progresses()
            step(release, load)
        load.verify()
        recover_from_total_loss(cluster, release, load)
    release.uninstall()
