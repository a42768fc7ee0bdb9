"""A testcontainers class for FlyQ's image. Requires the `testcontainers` package."""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from typing import Any, Self

from testcontainers.core.container import DockerContainer
from testcontainers.core.wait_strategies import LogMessageWaitStrategy

from flyq.app.config import DEFAULT_PORT, KAFKA_PORT
from flyq.model.errors import FlyqError
from flyq.testing.settings import as_environment, broker_settings

# The broker must advertise its mapped ports, which are known only after the container has started. The container
# therefore waits until `start` has written the script that runs the broker.
_WAIT_FOR_SCRIPT = "until [ -e start.sh ]; do sleep 0.05; done; . ./start.sh"
_WRITE_SCRIPT = 'printf %s "$1" > start.tmp && mv start.tmp start.sh'


class FlyqContainer(DockerContainer):
    """A single broker in a container, without TLS or authentication.

    Args:
        image: An image built from `deploy/Dockerfile`.
        settings: Broker settings, such as `{"kafka.num_partitions": 3}`.
        **options: Passed to `DockerContainer`.

    Attributes:
        bootstrap_servers: The address for `flyq.connect`, set by `start`.
        kafka_bootstrap_servers: The same for Kafka clients.
        registry_url: The URL of the schema registry.
    """

    def __init__(self, image: str = "flyq", settings: Mapping[str, object] | None = None, **options: Any) -> None:
        environment = as_environment(broker_settings(settings))
        super().__init__(image, **options)
        self.bootstrap_servers = self.kafka_bootstrap_servers = self.registry_url = ""
        self.with_envs(**environment).with_exposed_ports(DEFAULT_PORT, KAFKA_PORT)
        self.with_command(["-c", _WAIT_FOR_SCRIPT])

    def start(self) -> Self:
        """Start the container and wait until the broker is ready.

        Returns:
            This container.

        Raises:
            FlyqError: The container's working directory is not writable.
        """
        self._kwargs["entrypoint"] = "sh"  # set late, because `with_kwargs` replaces all of `_kwargs`
        super().start()
        host = self.get_container_host_ip()
        host = f"[{host}]" if ":" in host else host
        self.bootstrap_servers = f"{host}:{self.get_exposed_port(DEFAULT_PORT)}"
        self.kafka_bootstrap_servers = f"{host}:{self.get_exposed_port(KAFKA_PORT)}"
        self.registry_url = f"http://{self.bootstrap_servers}/registry"
        script = (
            f"export FLYQ_LISTEN__ADVERTISE={shlex.quote(self.bootstrap_servers)}; "
            f"exec flyq serve --host 0.0.0.0 --insecure --kafka-advertise {shlex.quote(self.kafka_bootstrap_servers)}"
        )
        result = self.exec(["sh", "-c", _WRITE_SCRIPT, "sh", script])
        if result.exit_code:
            raise FlyqError(f"cannot configure the container: {result.output.decode(errors='replace')}")
        LogMessageWaitStrategy("FlyQ is ready").with_poll_interval(0.1).wait_until_ready(self)
        return self
