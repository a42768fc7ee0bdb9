"""Clusters that are created and run with the commands of the manual, in the working directory."""

from __future__ import annotations

import contextlib
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

from flyq.host.ports import reserved_ports
from tests.support.backup.object_stores import BUCKET
from tests.support.commands import environment
from tests.support.timeouts import LONG_SECONDS
from tests.support.waiting import block_until


def run(line: str, code: int | None = 0, **variables: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", *shlex.split(line.replace("my-bucket", BUCKET))]
    done = subprocess.run(command, env=environment(**variables), capture_output=True, text=True, check=False)
    assert code in (None, done.returncode), done.stdout + done.stderr
    return done


class Site:
    """The brokers of the cluster directory `name`, which the command `init` writes."""

    def __init__(self, stack: contextlib.ExitStack, name: str, init: str, size: int = 3) -> None:
        ports = stack.enter_context(reserved_ports(4 * size))
        self.name, self.address, self.kafka_address = name, f"127.0.0.1:{ports[0]}", f"127.0.0.1:{ports[3]}"
        members = ",".join("{}@127.0.0.1:{}:{}:{}".format(n + 1, *ports[4 * n :]) for n in range(size))
        run(f"{init} --brokers {members}" + "".join(f" --kafka-port {port}" for port in ports[3::4]))
        self.brokers, self._size = [], size
        stack.callback(self.destroy)
        self.start()

    def start(self) -> None:
        name, size, log = self.name, self._size, Path(f"{self.name}.log")
        with log.open("w") as output:
            for number in range(1, size + 1):
                command = sys.executable, "-m", "flyq", "serve", "-c", f"{name}/{number}/flyq.toml"
                self.brokers.append(subprocess.Popen(command, env=environment(), stdout=output, stderr=output))
        block_until(lambda: log.read_text().count("is ready at") >= size, seconds=LONG_SECONDS, details=log.read_text)
        self.health()

    def health(self) -> str:
        def passes():
            done = run(f"flyq admin cluster health --config {self.name}/client.toml", None)
            return not done.returncode and done

        return block_until(passes, seconds=LONG_SECONDS).stderr

    def stop(self) -> None:
        for broker in self.brokers:
            broker.kill()
            broker.wait()

    def destroy(self) -> None:
        self.stop()
        shutil.rmtree(self.name, ignore_errors=True)
