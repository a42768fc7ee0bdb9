"""One run of a container of a pod, in the Docker engine."""

from __future__ import annotations

import contextlib
import http.client
import threading
from pathlib import Path

import docker

from tests.support.kubernetes.api import Object
from tests.support.kubernetes.dns import DOMAIN, resolver_configuration
from tests.support.kubernetes.pod_inputs import PodInputs, expand
from tests.support.kubernetes.pod_spec import Container, HttpGet, quantity
from tests.support.kubernetes.volumes import PodVolumes

NETWORK = "pods"


def _network_files(pod: PodInputs, directory: Path) -> list[str]:
    host = pod.spec.hostname or pod.name
    names = f"{host}.{pod.spec.subdomain}.{pod.namespace}.svc.{DOMAIN} {host}" if pod.spec.subdomain else host
    (directory / "hosts").write_text(f"127.0.0.1 localhost\n{pod.address} {names}\n")
    (directory / "resolv.conf").write_text(resolver_configuration(pod.namespace))
    return [f"{directory / name}:/etc/{name}:ro" for name in ("hosts", "resolv.conf")]


def _options(engine: docker.APIClient, pod: PodInputs, spec: Container, binds: list[str]) -> Object:
    own, shared, limits = spec.security_context, pod.spec.security_context, spec.resources.limits
    user = next(value for value in (own.run_as_user, shared.run_as_user, "") if value is not None)
    group = next(value for value in (own.run_as_group, shared.run_as_group, 0) if value is not None)
    environment = pod.environment(spec)
    host = engine.create_host_config(
        binds=binds,
        network_mode=NETWORK,
        read_only=own.read_only_root_filesystem,
        cap_drop=[*own.capabilities.drop],
        security_opt=[] if own.allow_privilege_escalation else ["no-new-privileges"],
        group_add=[] if shared.fs_group is None else [shared.fs_group],
        mem_limit=int(quantity(limits.get("memory", "0"))),
        nano_cpus=int(quantity(limits.get("cpu", "0")) * 1e9),
    )
    return {
        "entrypoint": [expand(word, environment) for word in spec.command] or None,
        "command": [expand(word, environment) for word in spec.args] or None,
        "environment": environment,
        "hostname": pod.spec.hostname or pod.name,
        "user": f"{user}:{group}" if user != "" else None,
        "healthcheck": {"Test": ["NONE"]},  # a kubelet ignores the image's health check
        "host_config": host,
        "networking_config": {"EndpointsConfig": {NETWORK: {"IPAMConfig": {"IPv4Address": pod.address}}}},
    }


class RunningContainer:
    """The constructor starts the container, or raises `MissingError`. `exited` is set when it ends."""

    def __init__(
        self, engine: docker.APIClient, pod: PodInputs, spec: Container, volumes: PodVolumes, directory: Path
    ) -> None:
        self._engine, self._spec, self._address = engine, spec, pod.address
        binds = _network_files(pod, directory)
        for mount in spec.volume_mounts:
            access = "ro" if mount.read_only or mount.name in volumes.read_only else "rw"
            binds.append(f"{volumes.paths[mount.name]}:{mount.mount_path}:{access}")
        name = f"{pod.namespace}_{pod.name}_{spec.name}_{pod.uid[:8]}"
        self.id = engine.create_container(spec.image, name=name, **_options(engine, pod, spec, binds))["Id"]
        engine.start(self.id)
        self.exited = threading.Event()
        self.exit_code = -1

    def wait(self) -> None:
        """Block until the container ends."""
        try:
            self.exit_code = self._engine.wait(self.id, timeout=None)["StatusCode"]
        finally:
            self.exited.set()

    def log(self) -> str:
        return self._engine.logs(self.id).decode(errors="replace")

    def remove(self) -> None:
        self._engine.remove_container(self.id, v=True)

    def responds(self, request: HttpGet, seconds: float) -> bool:
        """Run a probe."""
        port = {item.name: item.container_port for item in self._spec.ports}.get(request.port, request.port)
        with contextlib.closing(http.client.HTTPConnection(self._address, port, timeout=seconds)) as connection:
            try:
                connection.request("GET", request.path)
                with connection.getresponse() as response:
                    return 200 <= response.status < 400
            except (OSError, http.client.HTTPException):
                return False

    def stop(self, grace_seconds: int) -> None:
        """Send the stop signal, and kill the container when the grace period ends."""
        self._engine.stop(self.id, timeout=max(2, grace_seconds))
