"""A stand-in for the kubelets, the storage driver and DNS of a cluster. Pods run in one Docker engine.

The real kubelet is not used: it sets vm.overcommit_memory, kernel.panic and other settings of the whole machine, or
refuses to start if they differ (setupKernelTunables in its container manager).
"""

from __future__ import annotations

import functools
import ipaddress
import itertools
import threading
import traceback
from collections.abc import Callable
from pathlib import Path

import docker

from tests.support.kubernetes.api import Api, Object
from tests.support.kubernetes.control_plane import GATEWAY
from tests.support.kubernetes.dns import ClusterDns
from tests.support.kubernetes.pod import Pod
from tests.support.kubernetes.pod_inputs import PodInputs
from tests.support.kubernetes.volumes import Provisioner

NODES = 6
ZONE_LABEL = "topology.kubernetes.io/zone"
ZONES = {f"node-{number}": f"zone-{number % 3}" for number in range(NODES)}


class Nodes:
    """`pods` has every pod that was scheduled, by uid. `errors` has the stand-in's failures, which tests must check."""

    def __init__(self, api: Api, engine: docker.APIClient, directory: Path) -> None:
        self.pods: dict[str, Pod] = {}
        self.errors: list[str] = []
        self._api, self._engine, self._directory = api, engine, directory
        self._threads: list[threading.Thread] = []
        self._addresses = (str(ipaddress.ip_address(GATEWAY) + number) for number in itertools.count(1))

    def start(self) -> None:
        for name, zone in ZONES.items():
            labels = {"kubernetes.io/hostname": name, ZONE_LABEL: zone}
            status = {
                "capacity": {"cpu": "8", "memory": "32Gi", "pods": "110"},
                "conditions": [{"type": "Ready", "status": "True"}],
            }
            self._api.create("nodes", name, metadata={"name": name, "labels": labels}, status=status)
        dns = ClusterDns()
        self._spawn(functools.partial(dns.serve, self._api.closing))
        for path, changed in {
            "/apis/discovery.k8s.io/v1/endpointslices": dns.update,
            "persistentvolumeclaims": Provisioner(self._api, self._directory / "claims").provision,
            "pods": self._update,
        }.items():
            self._spawn(functools.partial(self._api.watch, path, changed))

    def _spawn(self, function: Callable[[], None]) -> None:
        def run() -> None:
            try:
                function()
            except Exception:
                if not self._api.closing.is_set():
                    self.errors.append(traceback.format_exc())

        thread = threading.Thread(target=run, daemon=True)
        thread.start()
        self._threads.append(thread)

    def _update(self, objects: list[Object]) -> None:
        scheduled = {item["metadata"]["uid"]: item for item in objects if "nodeName" in item["spec"]}
        for uid, item in scheduled.items():
            if uid not in self.pods:
                inputs = PodInputs(self._api, item, next(self._addresses))
                self.pods[uid] = Pod(inputs, self._engine, self._directory, self._spawn)
                self._spawn(self.pods[uid].run)
        for uid, pod in self.pods.items():
            grace = scheduled[uid]["metadata"].get("deletionGracePeriodSeconds") if uid in scheduled else 0
            if grace is not None:
                pod.delete(grace)

    def join(self) -> None:
        """Wait for the threads, which end once the API server and the engine are gone."""
        for thread in self._threads:
            for pod in [*self.pods.values()]:
                pod.delete(0)
            thread.join()
